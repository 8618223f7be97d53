"""Credentials follow a redirect only to the server that they are for."""

import pytest

from mirror.upstream.client import REDIRECTS_MAX
from tests.unit.upstream.socket_servers import OK, client_of, contexts, get, keeping

TOKEN, PASSWORD = [("Authorization", "Bearer right")], [("Authorization", "Basic bmFtZTp3b3Jk")]
CHALLENGE = b'HTTP/1.1 401 No\r\nWWW-Authenticate: Bearer realm="https://auth.test"\r\nContent-Length: 2\r\n\r\nno'


def redirect(to):
    return f"HTTP/1.1 307 There\r\nLocation: {to}\r\nContent-Length: 0\r\n\r\n".encode()


def challenging(heads):
    return OK if b"Authorization" in heads[-1] else CHALLENGE


async def test_a_token_but_no_password_goes_to_the_server_that_challenged_instead_of_the_registry():
    async with (
        keeping(challenging) as (behind, _),
        keeping(lambda _: redirect(behind)) as (front, _),
        client_of(front, behind) as client,
    ):
        answers = [await get(client, front, headers=headers) for headers in (TOKEN, (), PASSWORD, TOKEN)]
    assert answers == [b"no", b"no", b"no", b"ok"]


@pytest.mark.parametrize("paths", [("/manifest", "/blob"), ("/blob", "/manifest", "/blob")])
async def test_a_registrys_own_token_never_goes_to_its_storage_even_if_that_challenges(paths):
    async with (
        keeping(challenging) as (storage, at_storage),
        keeping(lambda heads: redirect(storage) if b"/blob" in heads[-1] else challenging(heads)) as (registry, _),
        client_of(registry, storage) as client,
    ):
        for path in paths:
            await get(client, registry + path)
        assert await get(client, f"{registry}/blob", headers=TOKEN) == b"no"
    assert not any(b"Authorization" in head for heads in at_storage for head in heads)


async def test_credentials_follow_an_upgrade_to_tls_and_never_a_downgrade():
    server_side, client_side = contexts("127.0.0.1")
    async with (
        keeping(challenging, server_side) as (secure, _),
        keeping(challenging) as (plain, _),
        keeping(lambda _: redirect(secure)) as (upgrading, _),
        keeping(lambda _: redirect(plain), server_side) as (downgrading, _),
        client_of(secure, plain, upgrading, downgrading) as client,
    ):
        assert await get(client, upgrading, headers=PASSWORD, tls=client_side) == b"ok"
        assert [await get(client, downgrading, headers=each, tls=client_side) for each in ((), TOKEN)] == [b"no"] * 2


async def test_nine_redirects_are_followed_as_containerd_does():
    def count_down(heads):
        left = int(heads[-1].split()[1][1:])
        return redirect(f"/{left - 1}") if left else OK

    async with keeping(count_down) as (url, _), client_of(url) as client:
        assert await get(client, f"{url}/9") == b"ok"
        with pytest.raises(OSError, match=f"more than {REDIRECTS_MAX} redirects"):
            await get(client, f"{url}/10")
