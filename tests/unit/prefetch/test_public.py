"""Checking that an image is public, which automatic prefetching requires for a pull."""

import pytest

from mirror.core.errors import NotFoundError, RefusedError, UnavailableError
from mirror.core.oci import OCI_MANIFEST, Descriptor, Digest, parse_image_name
from mirror.prefetch.public import PublicImages
from mirror.pull.policy import Policy, RegistryPolicy
from mirror.upstream.endpoints import Endpoint

IMAGE = parse_image_name("registry.test/lib/app:v1")
BEARER = ("WWW-Authenticate", 'Bearer realm="https://registry.test/token"')
BASIC = ("WWW-Authenticate", 'Basic realm="registry.test"')


class Registry:
    """A registry that requires the Authorization header `wanted`, and issues `token` to anonymous clients."""

    def __init__(self, wanted=None, challenge=BASIC, token="anybody"):
        self.wanted = wanted
        self.challenge = challenge
        self.token = token
        self.asked = 0

    async def authorize(self, request):
        self.asked += 1
        if request.authorization != self.wanted:
            raise RefusedError(401, (self.challenge,), b"")
        return Descriptor(OCI_MANIFEST, Digest.of(b"app"), 1)

    async def token_for_anybody(self, _registry, _challenge):
        return self.token


def images(registry, policy=None, endpoint=None):
    endpoint = endpoint or Endpoint("https://registry.test")
    return PublicImages(registry, lambda: policy or Policy(), lambda _: endpoint)


@pytest.mark.parametrize(
    "registry", [Registry(), Registry("Bearer anybody", BEARER)], ids=["open", "tokens for anybody"]
)
async def test_an_image_that_an_anonymous_client_can_pull_is_public(registry):
    await images(registry).check(*IMAGE)


@pytest.mark.parametrize(
    "registry", [Registry("Basic YQ=="), Registry("Bearer mine", BEARER)], ids=["a password", "a token of one's own"]
)
async def test_an_image_that_needs_credentials_is_not_public(registry):
    with pytest.raises(RefusedError):
        await images(registry).check(*IMAGE)


@pytest.mark.parametrize(
    ("policy", "endpoint"),
    [
        (Policy({"registry.test": RegistryPolicy(exclude=("lib/*",))}), None),
        (Policy(mirroring=False), None),
        (None, Endpoint("https://registry.test", headers=(("Authorization", "Basic YQ=="),))),
        (None, Endpoint("https://registry.test", client_certificates=(("agent.pem", None),))),
    ],
    ids=["not mirrored", "the kill switch", "a header of the operator's", "a certificate"],
)
async def test_the_registry_is_not_asked_if_the_rules_forbid_the_image(policy, endpoint):
    registry = Registry()
    with pytest.raises(NotFoundError):
        await images(registry, policy, endpoint).check(*IMAGE)
    assert not registry.asked


async def test_an_unavailable_registry_raises_instead_of_deciding():
    class Silent(Registry):
        async def authorize(self, request):
            raise UnavailableError("no answer")

    with pytest.raises(UnavailableError):
        await images(Silent()).check(*IMAGE)
