"""Runs the fault injection suite and reports which call sites it covered.

python -m tests.faults [--seed N] [--way PART-OF-A-NAME] [--site PART-OF-A-NAME] [--tries N]
"""

import argparse
import logging
import sys

from tests.faults.pulls import WAYS
from tests.faults.suite import TRIES, call_sites, run

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--way", default="", help="only pulls with this in their name")
    parser.add_argument("--site", default="", help="only faults at sites with this in their name")
    parser.add_argument("--tries", type=int, default=TRIES, help="pulls for each error at each call site")
    parser.add_argument("--log", action="store_true", help="show the agents' logs")
    options = parser.parse_args()
    if not options.log:
        logging.disable()
    outcome = run(options.seed, [way for way in WAYS if options.way in way.name], options.site, options.tries)
    everything = not (options.way or options.site)
    missed = sorted(call_sites() - outcome.reached) if everything else []
    print(*outcome.failures, sep="\n")
    print(f"left open or running: {outcome.left}")
    print(f"{outcome.faults} faults at {len(outcome.reached)} call sites in {outcome.seconds:.0f} s: {outcome.errors}")
    print(f"{outcome.detours} times a client had to go to the registry")
    print("call sites that no pull reaches:", *missed)
    sys.exit(bool(outcome.failures or outcome.left or missed))
