"""`Hangs` alone: which requests it sends, when it gives up, and that it releases every response. Time is simulated."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from mirror.upstream.error_responses import OutageError
from mirror.upstream.hangs import HANG_S, HUNG_WAIT_S, OPEN_MAX, REPEAT_S, Hangs, Service
from mirror.upstream.health import Server

pytestmark = pytest.mark.simulated_time

REGISTRY = Service("registry.test", Server.REGISTRY, "https://registry.test", "lib", has_login=True)
TOKENS = REGISTRY._replace(server=Server.TOKENS)
CACHE = REGISTRY._replace(server=Server.MIRRORS)
ELSEWHERE = REGISTRY._replace(registry="other.test")
HANGS = 2 * HANG_S


def now():
    return asyncio.get_running_loop().time()


@dataclass
class Response:
    status: int = 200
    headers: dict = field(default_factory=dict)
    is_closed: bool = False

    def close(self):
        self.is_closed = True


class Backend:
    """Answers each request after the next of `delays_s`, and lets all further ones hang."""

    def __init__(self, *delays_s, status=200):
        self.delays_s = list(delays_s)
        self.status = status
        self.sent_at = []
        self.responses = []
        self.open = 0

    async def exchange(self):
        self.sent_at.append(now())
        delay_s = self.delays_s.pop(0) if self.delays_s else HANGS
        self.open += 1
        try:
            await asyncio.sleep(min(delay_s, HANG_S))
        finally:
            self.open -= 1
        if delay_s > HANG_S:
            raise OutageError("no answer") from TimeoutError()
        self.responses.append(Response(self.status))
        return self.responses[-1]

    async def ask(self, hangs, service=REGISTRY, *, has_password=False, witness=None):
        return await hangs.send(service, self.exchange, witness and witness.exchange, has_password=has_password)


async def wait_s(hangs, service=REGISTRY):
    """Return how long a caller waits for a server that hangs."""
    begun_at = now()
    with pytest.raises(OutageError, match="hangs"):
        await Backend().ask(hangs, service)
    return now() - begun_at


@pytest.mark.parametrize(("service", "name"), [(REGISTRY, "^registry.test"), (TOKENS, "^the token server of")])
async def test_the_error_names_the_server_that_hangs(service, name):
    with pytest.raises(OutageError, match=name):
        await Backend().ask(Hangs(), service)


@pytest.mark.parametrize(
    ("service", "expected_s"), [(REGISTRY, HANG_S), (TOKENS, HANG_S), (CACHE, HUNG_WAIT_S), (ELSEWHERE, HUNG_WAIT_S)]
)
async def test_a_probe_that_passes_ends_only_the_hangs_of_its_registry_and_token_server(service, expected_s):
    hangs = Hangs()
    await wait_s(hangs, service)
    await asyncio.sleep(1)
    hangs.recovered(REGISTRY.registry)
    await asyncio.sleep(1)
    assert await wait_s(hangs, service) == pytest.approx(expected_s, abs=0.1)


@pytest.mark.parametrize(("is_hung", "gives_up_s"), [(False, HANG_S), (True, HUNG_WAIT_S)])
async def test_a_password_is_repeated_once_shortly_before_the_caller_gives_up(is_hung, gives_up_s):
    hangs = Hangs()
    if is_hung:
        await wait_s(hangs)
    backend = Backend()
    with pytest.raises(OutageError):
        await backend.ask(hangs, has_password=True)
    first, second = backend.sent_at
    assert gives_up_s - 2 * REPEAT_S - 0.1 < second - first < gives_up_s


async def test_many_callers_do_not_multiply_the_requests_to_a_server_that_hangs():
    hangs = Hangs()
    backend = Backend()
    callers = [asyncio.create_task(backend.ask(hangs)) for _ in range(OPEN_MAX)]
    await asyncio.sleep(HANG_S - 1)
    assert len(backend.sent_at) == OPEN_MAX
    await asyncio.gather(*callers, return_exceptions=True)


async def test_an_answer_stays_open_for_its_caller_and_ends_the_other_requests():
    backend = Backend(HANGS, 1)
    response = await backend.ask(Hangs())
    await asyncio.sleep(1)
    assert (response.is_closed, backend.open) == (False, 0)


async def test_a_repetition_outlives_a_server_error_and_its_response_is_released():
    backend = Backend(REPEAT_S + 1, 2, status=503)
    await backend.ask(Hangs())
    await asyncio.sleep(REPEAT_S)
    assert [each.is_closed for each in backend.responses] == [False, True]


@pytest.mark.parametrize("turns", range(8))
async def test_a_response_is_released_whenever_its_caller_is_cancelled(turns):
    backend = Backend(0)
    caller = asyncio.create_task(backend.ask(Hangs()))
    for _ in range(turns):
        await asyncio.sleep(0)
    caller.cancel()
    with suppress(asyncio.CancelledError):
        (await caller).close()
    await asyncio.sleep(1)
    assert all(each.is_closed for each in backend.responses)


async def test_closing_ends_the_requests_that_run_on():
    hangs = Hangs()
    backend = Backend()
    with pytest.raises(OutageError):
        await backend.ask(hangs)
    assert backend.open
    await hangs.aclose()
    assert not backend.open


async def test_an_answer_ends_a_hang():
    hangs = Hangs()
    await wait_s(hangs)
    await Backend(1).ask(hangs)
    await asyncio.sleep(1)
    assert await wait_s(hangs) == pytest.approx(HANG_S, abs=0.1)


async def test_requests_that_have_ended_do_not_count_against_the_limit_for_repetitions():
    hangs = Hangs()
    for _ in range(OPEN_MAX):
        await Backend(0).ask(hangs)
    assert await Backend(HANGS, 1).ask(hangs)


async def test_a_request_that_is_cancelled_shows_no_hang(caplog):
    hangs = Hangs()
    caller = asyncio.create_task(Backend().ask(hangs))
    await asyncio.sleep(HANG_S - 1)
    caller.cancel()
    await hangs.aclose()
    assert await wait_s(hangs) == pytest.approx(HANG_S, abs=0.1)
    assert "Exception in callback" not in caplog.text


@pytest.mark.parametrize(("delay_s", "status", "hangs"), [(1, 500, False), (1, 504, True), (HANGS, 200, True)])
async def test_one_witness_is_sent_and_any_response_but_a_gateways_shows_that_the_server_is_only_slow(
    delay_s, status, hangs, caplog
):
    witness = Backend(delay_s, status=status)
    with pytest.raises(OutageError, match="hangs" if hangs else "no answer"):
        await Backend().ask(Hangs(), witness=witness)
    await asyncio.sleep(HANG_S)
    assert len(witness.sent_at) == 1
    assert all(each.is_closed for each in witness.responses)
    assert "Exception in callback" not in caplog.text
