"""Calls to a Kubernetes API server whose admission webhooks are slow, or refuse."""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.commands.untaint import RETRY_S, StartupTaint
from mirror.p2p.discovery.bootstrap import LEAVE_S_MAX, Bootstrap
from mirror.p2p.discovery.election import RENEW_S
from mirror.p2p.discovery.known_members import KnownMembers
from mirror.p2p.discovery.kubernetes import (
    MESSAGE_CHARACTERS_MAX,
    ApiError,
    ConflictError,
    KubernetesApi,
    MissingError,
)
from tests.support import simulated_time

ME, OTHER = "10.0.0.1:29993", "10.0.0.2:29993"
ADMISSION_S = 30
"""The longest timeout that a webhook can have."""


@asynccontextmanager
async def api_server(account, status, body, delay_s=0):
    """Yield the client of a server that gives every request this response."""
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(str(account / "ca.crt"))
    for name in ("token", "namespace"):
        (account / name).write_text(name)

    async def answer(_):
        await asyncio.sleep(delay_s)
        return web.Response(status=status, text=body)

    server = RawTestServer(answer, host="127.0.0.1")
    await server.start_server(ssl=context)
    try:
        environment = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(server.port)}
        yield KubernetesApi(environment, account)
    finally:
        await server.close()


@pytest.mark.slow
async def test_a_write_outlasts_the_timeout_of_a_read(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.p2p.discovery.kubernetes.CALL_S_MAX", 1)
    async with api_server(tmp_path, 200, '{"metadata": {}}', delay_s=1.5) as api:
        read, written = await asyncio.gather(api.call("GET", "/"), api.call("PUT", "/", {}), return_exceptions=True)
    assert isinstance(read, ApiError)
    assert written == {"metadata": {}}


def status(message):
    return json.dumps({"kind": "Status", "message": message})


@pytest.mark.parametrize(
    ("code", "body", "kind", "shown"),
    [
        (403, status("exceeded quota: objects"), ApiError, "exceeded quota: objects"),
        (400, status("denied:\n\n  rule-1:\r\n\x1b[1mno"), ApiError, "denied: rule-1: ?[1mno"),
        (403, status("x" * 9999), ApiError, "x" * MESSAGE_CHARACTERS_MAX + "..."),
        (404, status('secrets "s" not found'), MissingError, 'secrets "s" not found'),
        (409, status("the object has been modified"), ConflictError, "the object has been modified"),
        (403, status(None), ApiError, "Forbidden"),
        (403, "[]", ApiError, "Forbidden"),
        (502, "<html>", ApiError, "Bad Gateway"),
    ],
    ids=["quota", "several lines", "long", "missing", "conflict", "no message", "no object", "proxy"],
)
async def test_a_refusal_shows_the_servers_message_as_one_bounded_line(tmp_path, code, body, kind, shown):
    async with api_server(tmp_path, code, body) as api:
        with pytest.raises(kind) as refusal:
            await api.call("PUT", "/object", {})
    assert str(refusal.value).partition("/object: ")[2] == f"{shown} ({code})"


class SlowApi(KubernetesApi):
    """Objects by name, in simulated time. A write takes `ADMISSION_S`, and is dropped if its client gives up."""

    def __init__(self, **specs):
        self.namespace, self.specs, self.writing = "skvaller", specs, 0

    async def call(self, method, path, document=None, _media_type=""):
        name = path.rpartition("/")[2]
        before = self.specs[name]
        if method != "GET":
            self.writing += 1
            try:
                await asyncio.sleep(ADMISSION_S)
            finally:
                self.writing -= 1
            if self.specs[name] != before:
                raise ConflictError(path)
            self.specs[name] = document["spec"] if method == "PUT" else {"taints": document[1]["value"]}
        return {"metadata": {"resourceVersion": str(self.specs[name])}, "spec": self.specs[name]}


@pytest.fixture
def api(monkeypatch):
    api = SlowApi(first={}, second={})
    monkeypatch.setattr("mirror.p2p.discovery.kubernetes.KubernetesApi", lambda *_: api)
    return api


@pytest.mark.parametrize("lease", ["first", "second"])
def test_an_agent_finds_another_while_its_own_writes_wait(api, lease):
    async def scene():
        bootstrap = Bootstrap(["lease:first", "lease:second"], ME, {}, met=KnownMembers(None))
        polling = asyncio.create_task(bootstrap.run("m", list))
        await asyncio.sleep(1)
        api.specs[lease] = {"holderIdentity": OTHER}
        await asyncio.sleep(RENEW_S)
        assert (bootstrap.seeds(), api.writing) == ([OTHER], 2)
        polling.cancel()

    simulated_time.run(scene())


@pytest.mark.parametrize(("running_s", "holder"), [(1, None), (ADMISSION_S + RENEW_S + 1, ME)], ids=["takes", "renews"])
def test_a_slow_write_does_not_hold_up_a_stop(api, running_s, holder):
    async def scene():
        polling = asyncio.create_task(Bootstrap(["lease:first"], ME, {}, met=KnownMembers(None)).run("m", list))
        await asyncio.sleep(running_s)
        assert (api.specs["first"].get("holderIdentity"), api.writing) == (holder, 1)
        polling.cancel()
        await asyncio.sleep(LEAVE_S_MAX + 0.1)
        assert (polling.cancelled(), api.writing) == (True, 0)

    simulated_time.run(scene())


def test_the_taint_goes_one_slow_write_after_its_timeout():
    async def no_agent():
        return "the agent"

    async def scene():
        await StartupTaint(api, "n1", "starting", no_agent).run(300, watch=False)
        return asyncio.get_running_loop().time()

    api = SlowApi(n1={"taints": [{"key": "starting"}]})
    assert 300 <= simulated_time.run(scene()) - ADMISSION_S <= 300 + RETRY_S
    assert api.specs["n1"] == {"taints": []}
