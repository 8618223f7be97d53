"""`skvaller doctor`: checks whether pulls on this node go through the mirror, and says what to do if they do not.

The module `gather` inspects the node and records the results in the classes of `facts`. The functions in `checks` turn
those facts into findings without any I/O. There is one function for each kind of fault.

The decisive check is a test pull of an image that cannot exist. If the runtime asks the agent for that image, pulls go
through the mirror, whatever the configuration files say.
"""

from mirror.admin.doctor.checks import diagnose
from mirror.admin.doctor.facts import NodeFacts
from mirror.admin.doctor.findings import Finding, Level
from mirror.admin.doctor.gather import DoctorPaths, gather

__all__ = ["DoctorPaths", "Finding", "Level", "NodeFacts", "diagnose", "gather"]
