"""Recognizes the requests with which `docker pull` looks for the signatures of an image's attestation.

An *attestation* is a manifest in an image's index that describes how the image was built. From version 29.1, Docker
with the containerd store requests the list of the attestation's referrers. If it gets no list, it requests the tag
`sha256-HEX` instead, where HEX is from the attestation's digest. A 404 for that tag means that there are no signatures.
Every other error fails the pull.

Source: moby, daemon/containerd/image_pull.go (`referrersForPull`); containerd, core/remotes/docker/referrers.go.
"""

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mirror.core.content.source import Request

REFERRERS_TAG: Final = "sha256-[0-9a-f]{64}"


def is_docker(user_agent: str) -> bool:
    """Whether a client is Docker Engine with the containerd store."""
    return user_agent.startswith("docker/") and " containerd-client/" in user_agent


def is_signature_lookup(request: Request) -> bool:
    """Whether Docker asks for the tag that stands in for a list of referrers."""
    return is_docker(request.user_agent) and re.fullmatch(REFERRERS_TAG, str(request.reference)) is not None
