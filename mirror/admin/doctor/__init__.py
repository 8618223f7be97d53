"""`skvaller doctor`: checks whether pulls on this node go through the mirror, and says what to do if they do not.

The module `gather` inspects the node and records the results in the classes of `facts`. Check functions turn those
facts into findings without any I/O. `checks` has the checks of the agent and the runtime, and runs those of the other
modules too.

The decisive check is a test pull of an image that cannot exist. If the runtime asks the agent for that image, the
runtime does use the mirror. A registry with a hosts.toml file of its own can still bypass the mirror, so those files
are checked as well.
"""

from mirror.admin.doctor.checks import diagnose
from mirror.admin.doctor.facts import NodeFacts
from mirror.admin.doctor.findings import Finding, Level
from mirror.admin.doctor.gather import DoctorPaths, gather

__all__ = ["DoctorPaths", "Finding", "Level", "NodeFacts", "diagnose", "gather"]
