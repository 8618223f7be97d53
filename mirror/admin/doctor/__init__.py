"""`skvaller doctor`: checks whether pulls on this node go through the mirror, and says what to do if they do not.

It works in two steps. `gather` inspects the node and returns *facts*. `diagnose` then runs the *checks*, which are
functions that turn the facts into *findings* without any I/O.

Correct files do not prove that the runtime has read them. So the doctor has the runtime pull an image that does not
exist, and sees whether that *test pull* reaches the agent. The test pull covers only one registry name, and another
registry may have a hosts.toml that bypasses the mirror. So the files are checked as well.

Read `checks.py` first. `own_problems.py` lets a running agent apply some of the checks to itself.
"""

from mirror.admin.doctor.checks import diagnose
from mirror.admin.doctor.facts import NodeFacts
from mirror.admin.doctor.findings import Finding, Level
from mirror.admin.doctor.gather import DoctorPaths, gather

__all__ = ["DoctorPaths", "Finding", "Level", "NodeFacts", "diagnose", "gather"]
