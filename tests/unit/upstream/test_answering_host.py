"""A resolved tag names the mirror that answered, because that answer counts only for nodes that list the mirror."""

import pytest
from starlette.responses import Response

from mirror.core.content.source import Request
from mirror.core.oci import OCI_MANIFEST, Digest, Kind, Repository, Tag
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from tests.support.serving import serving
from tests.support.upstreams import upstream_of

FOUND = Response(b"{}", media_type=OCI_MANIFEST, headers={"Docker-Content-Digest": str(Digest.of(b"{}"))})


@pytest.mark.parametrize("has_image", [True, False])
@pytest.mark.parametrize("named_in", ["a rule", "hosts.toml"])
async def test_only_a_mirrors_answer_has_its_url(named_in, has_image):
    async with serving(FOUND if has_image else Response(status_code=404)) as mirror, serving(FOUND) as itself:
        name = "registry.test" if named_in == "a rule" else itself.removeprefix("http://")
        if named_in == "a rule":
            registries = Registries({name: (Endpoint(mirror), Endpoint(itself))})
        else:
            registries = Registries({}, {name: ExistingHosts((Endpoint(mirror, lets_log_in=True),), Endpoint(itself))})
        async with upstream_of(registries) as upstream:
            found = await upstream.resolve(Request(Repository(name, "app"), Kind.MANIFEST, Tag("v1")))
        assert found.mirror_url == (mirror if has_image else "")
        assert mirror in registries.urls()
