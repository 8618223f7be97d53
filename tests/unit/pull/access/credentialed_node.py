"""`OpenHere` on a node whose credentials a test chooses. The wall clock follows the simulated one."""

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from mirror.core.oci import Digest, Repository
from mirror.p2p.cluster.grant_clients import ANYBODY, for_image
from mirror.pull.access.node_credentials import NodeCredentials
from mirror.pull.access.open_here import OpenHere
from mirror.pull.access.open_repositories import OpenRepositories
from mirror.pull.outages.waiting import loop_time
from mirror.pull.policy import Policy, RegistryPolicy
from mirror.upstream.endpoints import Endpoint
from tests.support.gating import lone_grants

APP = Repository("corp.test", "red/app")
A, B, C = (Digest.of(each) for each in (b"a", b"b", b"c"))
KEY = (("X-Key", "secret"),)


@pytest.fixture
def wall_clock(monkeypatch):
    def now():
        try:
            return 1.8e9 + loop_time()
        except RuntimeError:  # pytest reads the clock too
            return 1.8e9

    monkeypatch.setattr(time, "time", now)


class Provider:
    """A credential provider that answers after `answer_s`. It fails if `name` is None."""

    def __init__(self, name="robot", *, cloud="", covers=True, answer_s=0):
        self.name = name
        self.answer_s = answer_s
        self.runs = 0
        self.has_answered = False
        self.cloud = lambda: cloud
        self.is_for = lambda _repository: covers

    async def user(self, _repository):
        self.runs += 1
        await asyncio.sleep(self.answer_s)
        self.has_answered = True
        return self.name

    @asynccontextmanager
    async def of_nodes(self, _repository):
        yield self.name and f"Bearer {self.name}"


class CredentialedNode:
    """`login` is the agent's own, and "" if its files have none for the registry. None means that it has no files."""

    def __init__(self, provider=None, *, headers=(), certificate=None, login=None, **rules):
        self.login = login
        self.has_files = login is not None
        self.grants = lone_grants()
        certificates = ((certificate, None),) if certificate else ()
        host = Endpoint("https://corp.test", headers=headers, client_certificates=certificates)
        self.credentials = NodeCredentials(self.grants, SimpleNamespace(endpoints=lambda _: [host]), self, provider)
        policy = Policy({APP.registry: RegistryPolicy(**rules)})
        self.open = OpenHere(OpenRepositories(self.grants, lambda: policy, lambda _: False), self.credentials)

    async def login_for(self, _repository, _host):
        return self.login

    async def hear(self, *history, client=(ANYBODY,)):
        """Record answers, one a second: a bool for the repository, or a digest and a bool. A number is a pause."""
        for each in history:
            if type(each) in {int, float}:
                await asyncio.sleep(each)
                continue
            digest, allows = each if isinstance(each, tuple) else (None, each)
            ids = for_image(client, digest) if digest else client
            if allows:
                self.grants.allow(APP, ids, loop_time(), renewal_s=0)
            else:
                self.grants.refuse(APP, ids)
            await asyncio.sleep(1)

    async def identity(self):
        return (await self.credentials.identities(APP))[0]
