"""Imitations of popular registries that cannot run in the lab, with one module per product.

`docs/reference/limits.md` lists them and says what is tested with them.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.amazon import Amazon
from tests.lab.registries.artifactory import Artifactory
from tests.lab.registries.azure import Azure
from tests.lab.registries.docker_hub import DockerHub
from tests.lab.registries.github import GitHub
from tests.lab.registries.gitlab import GitLab
from tests.lab.registries.google import Google
from tests.lab.registries.harbor import Harbor
from tests.lab.registries.nexus import Nexus
from tests.lab.registries.pulp import Pulp
from tests.lab.registries.quay import Quay
from tests.lab.registries.zot import Zot

if TYPE_CHECKING:
    from tests.lab.registries.imitation import Imitation

KINDS: tuple[type[Imitation], ...] = (
    *(Amazon, Artifactory, Azure, DockerHub, GitHub, GitLab, Google, Harbor, Nexus, Pulp, Quay, Zot),
)
