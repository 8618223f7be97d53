"""The last known image is served only if the registry is down for the runtime too."""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import dataclass, field

import pytest

from mirror.access.authorization import Authorization
from mirror.access.outages import RECHECK_S, Outages
from mirror.access.policy import Authorize, Policy, RegistryPolicy, Unreachable
from mirror.access.probes import Result
from mirror.access.tags import BUDGET_S, Tags
from mirror.access.waiting import SILENT_BUDGET_S
from mirror.cluster.keys import Known
from mirror.errors import OverQuotaError, UnavailableError
from mirror.oci import Tag
from mirror.upstream.condition import Condition
from mirror.upstream.refusals import OutageError
from tests.gating import Alone, Heard
from tests.simulated_time import run
from tests.unit.access.test_tags import NEW, OLD, REPOSITORY, V1, Objects

NEVER = 1000.0


def caused_by(cause: Exception) -> OutageError:
    error = OutageError("no answer")
    error.__cause__ = cause
    return error


def rejected_certificate(code: int) -> OutageError:
    cause = ssl.SSLCertVerificationError()
    cause.verify_code = code
    return caused_by(cause)


REFUSED, TIMED_OUT = caused_by(ConnectionRefusedError()), caused_by(TimeoutError())
UNKNOWN_CA, EXPIRED = rejected_certificate(20), rejected_certificate(10)
STATUS_503 = OutageError("503", 1.5)


@dataclass
class Machine:
    """The agent's requests end in `failure` after `agent_s`, and the runtime's probe in `runtime` after `runtime_s`."""

    failure: UnavailableError | None = REFUSED
    runtime: Result = Result.ANSWERED
    agent_s: float = 0.01
    runtime_s: float = 0.1
    answers_probe: bool = False
    """Whether the registry answers the agent's request for a tag that does not exist, whatever `failure` is."""
    pulled_directly: bool = False
    mirror_is_up: bool = False
    mirror_is_untrusted: bool = False
    probes: list = field(default_factory=list)

    def start(self, **rules: object) -> None:
        policy = Policy({REPOSITORY.registry: RegistryPolicy(**rules)})
        self.condition = Condition(asyncio.get_running_loop().time)
        self.heard = Heard({Tag("v1"): Known(OLD, 1)})
        self.outages = Outages(self, self, lambda *_: self.pulled_directly)
        self.authorization = Authorization(self, lambda: policy, clock=lambda: 9.0, key=b"k", outages=self.outages)
        self.tags = Tags(
            Objects(),
            Alone(self),
            self.authorization,
            self.heard,
            lambda: policy,
            remember=self.heard.remember,
            clock=lambda: 9.0,
            outages=self.outages,
        )

    async def resolve(self, request):
        if self.mirror_is_up:
            self.condition.mirror_refused(REPOSITORY.registry)
        if self.mirror_is_untrusted:
            self.condition.mirror_untrusted(REPOSITORY.registry, "the certificate is not trusted")
        await asyncio.sleep(self.agent_s)
        if self.failure:
            raise self.failure
        return await Objects().resolve(request.by_digest(NEW))

    authorize = resolve

    def probe_url(self, repository, tag):
        return f"https://{repository}/{tag}"

    async def probe(self, repository, tag):
        is_answered = self.answers_probe or not self.failure
        await asyncio.sleep(0.01 if is_answered else min(self.agent_s, 6))
        if is_answered:
            self.condition.reached(repository.registry)
        return "" if is_answered else "no answer"

    async def ask(self, probe, url):
        self.probes.append(probe)
        probe.has_begun, probe.redirect = True, url
        await asyncio.sleep(self.runtime_s)
        return self.runtime

    async def pull(self):
        """The digest that the agent serves, or None if it leaves the tag to the runtime; and the time that took."""
        loop = asyncio.get_running_loop()
        begun_at = loop.time()
        try:
            digest = (await self.tags.resolve(V1)).digest
        except UnavailableError:
            digest = None
        return digest, loop.time() - begun_at


def play(machine: Machine, scene=Machine.pull, **rules: object):
    async def started():
        machine.start(**rules)
        return await scene(machine)

    return run(started())


NO_OUTAGE = {
    "only the runtime has a proxy": Machine(),
    "and that proxy is slow": Machine(runtime_s=4),
    "a firewall drops the agent's packets": Machine(TIMED_OUT, agent_s=5.5, runtime_s=3),
    "the agent's name server is silent": Machine(TIMED_OUT, agent_s=0.9, runtime_s=0.7),
    "the agent's proxy answers 503": Machine(STATUS_503),
    "one connection was refused": Machine(runtime=Result.UNKNOWN, answers_probe=True),
    "the runtime has a CA for this registry alone": Machine(runtime=Result.LISTENING),
    "podman may have the CA": Machine(UNKNOWN_CA, Result.UNKNOWN),
    "podman may see the CA's file": Machine(caused_by(FileNotFoundError()), Result.UNKNOWN),
    "only a mirror is allowed, and the agent lacks its CA": Machine(runtime=Result.FAILED, mirror_is_untrusted=True),
    "the same behind a firewall that drops": Machine(TIMED_OUT, agent_s=5.5, runtime_s=NEVER, mirror_is_untrusted=True),
    "nerdctl has pulled without the agent": Machine(runtime=Result.UNKNOWN, pulled_directly=True),
}
OUTAGE = {
    "both are refused": Machine(runtime=Result.FAILED),
    "even after a pull without the agent": Machine(runtime=Result.FAILED, pulled_directly=True),
    "all packets are lost": Machine(TIMED_OUT, agent_s=NEVER, runtime_s=NEVER),
    "the same under podman": Machine(TIMED_OUT, Result.UNKNOWN, agent_s=NEVER),
    "name servers are silent": Machine(TIMED_OUT, agent_s=0.9, runtime_s=NEVER),
    "both get 503": Machine(STATUS_503, Result.FAILED),
    "both get 503 behind a custom CA": Machine(STATUS_503, Result.LISTENING),
    "503 behind a gateway that still asks for a login": Machine(STATUS_503, answers_probe=True),
    "a hang behind such a gateway": Machine(TIMED_OUT, agent_s=NEVER, answers_probe=True),
    "an air gap with a mirror that lacks the tag": Machine(mirror_is_up=True),
    "the certificate has expired": Machine(EXPIRED, Result.UNKNOWN),
    "podman is refused": Machine(runtime=Result.UNKNOWN),
}


@pytest.mark.parametrize("name", NO_OUTAGE)
def test_the_tag_is_left_to_the_runtime_when(name: str) -> None:
    assert play(NO_OUTAGE[name])[0] is None


@pytest.mark.parametrize("name", OUTAGE)
def test_an_outage_is_served_at_most_a_second_later_and_then_without_a_wait(name: str) -> None:
    async def scene(machine: Machine) -> None:
        digest, seconds = await machine.pull()
        assert digest == OLD
        assert seconds < min(machine.agent_s, BUDGET_S) + 1
        await asyncio.sleep(2)
        if machine.agent_s < BUDGET_S:  # as `mirror.upstream.names` does
            machine.agent_s = 0.01
        digest, seconds = await machine.pull()
        assert digest == OLD
        assert seconds < SILENT_BUDGET_S + 0.02
        await asyncio.sleep(20)
        assert not machine.condition.cut_off

    play(OUTAGE[name], scene)


def test_a_check_from_just_before_the_agent_was_cut_off_does_not_count() -> None:
    async def scene(machine: Machine) -> None:
        machine.outages.begin(REPOSITORY)
        await asyncio.sleep(0.5)
        machine.failure = STATUS_503
        assert (await machine.pull())[0] is None

    play(Machine(None), scene)


def test_a_rate_limit_is_not_checked() -> None:
    machine = Machine(OverQuotaError("429", 60))
    assert (play(machine)[0], machine.probes) == (OLD, [])


def test_a_registry_that_answers_is_not_checked() -> None:
    machine = Machine(None, agent_s=1.5)
    assert (play(machine)[0], machine.probes) == (NEW, [])


def test_the_runtime_is_not_sent_to_an_address_that_the_agent_refuses_unless_the_tag_is_known() -> None:
    async def scene(machine: Machine) -> None:
        machine.heard.tags.clear()
        await machine.pull()
        await asyncio.sleep(1)
        assert machine.probes == []

    play(Machine(caused_by(PermissionError())), scene)


def test_pulls_at_the_same_time_share_one_check() -> None:
    async def scene(machine: Machine) -> None:
        await asyncio.gather(*(machine.pull() for _ in range(50)))
        assert len(machine.probes) == 1

    play(Machine(), scene)


def test_being_cut_off_is_logged_once_and_can_begin_and_end_at_any_time(caplog: pytest.LogCaptureFixture) -> None:
    async def scene(machine: Machine) -> None:
        async def pull_and_settle():
            digest, _ = await machine.pull()
            await asyncio.sleep(2)
            return digest, bool(machine.condition.cut_off)

        assert await pull_and_settle() == (OLD, False)
        machine.runtime = Result.ANSWERED
        assert [await pull_and_settle() for _ in range(3)] == [(None, True)] * 3
        assert caplog.text.count("but the agent does not") == 1
        machine.runtime = Result.FAILED
        assert await pull_and_settle() == (OLD, False)
        machine.runtime = Result.ANSWERED
        machine.heard.tags.clear()
        assert await pull_and_settle() == (None, True), "a tag that nobody knows shows it too"
        machine.failure = None
        await asyncio.sleep(RECHECK_S)
        assert not machine.condition.cut_off, "it ends without a pull"

    play(Machine(runtime=Result.FAILED), scene)


def test_an_agent_that_is_cut_off_does_not_open_a_protected_registry() -> None:
    async def scene(machine: Machine) -> None:
        assert (await machine.pull())[0] is None
        with pytest.raises(UnavailableError):
            await machine.authorization.check(V1.by_digest(OLD))
        machine.runtime = Result.FAILED
        await asyncio.sleep(2)
        await machine.authorization.check(V1.by_digest(OLD))

    play(Machine(), scene, authorize=Authorize.UPSTREAM, unreachable=Unreachable.OPEN)
