"""`images --at-risk --ask-registries` with long lists and failing registries."""

from contextlib import nullcontext
from types import SimpleNamespace

from mirror.admin.coverage.registry_check import FAILURES_MAX, RegistryCheck
from mirror.core.errors import RefusedError, UnavailableError


async def test_a_long_list_is_asked_once_over_several_reports_and_a_dead_registry_is_given_up(scene, monkeypatch):
    monkeypatch.setattr("mirror.admin.coverage.registry_check.ROUND_S_MAX", 0)
    asked = []

    async def confirm(request):
        asked.append(request.repository.registry)
        raise UnavailableError("down") if asked[-1] == "down.test" else RefusedError(404)

    tickets = SimpleNamespace(issue=lambda *_: nullcontext(SimpleNamespace(password="ticket")))
    upstream = SimpleNamespace(
        confirm=confirm, prefetch_logins=tickets, cache_check=SimpleNamespace(has_cache=lambda _: False)
    )
    scene.registries = RegistryCheck(upstream, SimpleNamespace(open=lambda *_: nullcontext()), lambda *_: None)
    names = [f"{registry}.test/app:{number}" for registry in ("down", "r") for number in range(12)]
    scene.add("a", [key for name in names for key in scene.build(name).running()])
    code, out, _ = await scene.run("images", "--at-risk", "--ask-registries")
    not_found, _, unconfirmed = out.partition("answers 404")[2].partition("did not confirm")
    assert (code, not_found.count("r.test/"), unconfirmed.count("down.test/")) == (0, 12, 12)
    assert (asked.count("down.test"), asked.count("r.test")) == (FAILURES_MAX, 12)

    monkeypatch.setattr("mirror.admin.coverage.registry_check.KEEP_S", 0)
    await scene.registries.check(names[:1])
    assert asked.count("down.test") == FAILURES_MAX + 1


async def test_a_client_cannot_choose_the_names_for_which_the_agent_uses_its_logins(scene):
    assert (await scene.run("images", "--at-risk", "--ask-registries", "r.test/app:1"))[0] == 2
    assert "registries" not in await scene.answer({"images": "r.test/app:1", "registries": ""})
