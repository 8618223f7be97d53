"""Predicts how a cluster behaves: runs a scenario in simulated time and returns a report.

    run = begin(Scenario(nodes=300, deaths=(Death(at_s=20, nodes=1),)))
    for elapsed_s in run.steps():
        ...                             # show progress
    print(to_text(run.report()))

Up to `FULL_NODES_MAX` nodes, each node is a real `gossip.protocol.replica` (`full`). Larger clusters use a simplified
model (`reduced`), whose docstring lists what it omits. Both take all randomness from the scenario's seed, so the result
is reproducible. Neither models bandwidth, queues or CPU time.

`scenario` defines the input and `report` the output, which `text` and `plot` render. `estimate` predicts how long a run
takes. These modules do no I/O.
"""

from gossip.planning.play import Run, begin
from gossip.planning.plot import to_svg
from gossip.planning.report import Report
from gossip.planning.scenario import Death, Partition, Pause, Scenario
from gossip.planning.text import to_text

__all__ = ["Death", "Partition", "Pause", "Report", "Run", "Scenario", "begin", "to_svg", "to_text"]
