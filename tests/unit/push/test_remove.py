"""What `skvaller remove` selects, and what it says."""

import pytest

from mirror.admin.api.client import AgentError
from mirror.commands import remove
from mirror.commands.remove import select_names
from tests.unit.push.agents import agents

ONE, TWO, THREE = (f"sha256:{digit * 64}" for digit in "123")
SIGNATURE = f"app:sha256-{'2' * 64}.sig"
OWN = "skvaller.internal/"
VIEW = {
    "registries": ["skvaller.internal", "quay.io"],
    "now": 1000,
    "images": [
        {"name": f"{OWN}app:pr-1", "digest": ONE, "pushed_at": 0},
        {"name": f"{OWN}app:pr-2", "digest": THREE, "pushed_at": 0, "in_use": True},
        {"name": f"{OWN}app:v1", "digest": TWO, "pushed_at": 990},
        {"name": f"{OWN}app@{TWO}", "digest": TWO, "pushed_at": 0},
        {"name": f"{OWN}{SIGNATURE}", "digest": ONE, "pushed_at": 0},
        {"name": f"{OWN}team/db:pr-1", "digest": ONE, "pushed_at": 990},
        {"name": "quay.io/app:pr-1", "digest": ONE, "pushed_at": 0},
        {"name": "left.test/app:v1", "digest": ONE, "pushed_at": 990},
    ],
}


@pytest.mark.parametrize(
    ("words", "repositories", "older_than_s", "names"),
    [
        (["app"], [], None, ["app:latest"]),
        (["left.test/app:v1"], [], None, ["left.test/app:v1"]),
        (["app:pr-*"], [], None, ["app:pr-1", "app:pr-2"]),
        (["*:pr-1"], [], None, ["app:pr-1", "team/db:pr-1"]),
        (["team/*", "quay.io/*"], [], None, ["team/db:pr-1", "quay.io/app:pr-1"]),
        (["s*"], [], None, []),
        (["app@*"], [], None, []),
        ([], ["app"], None, ["app:pr-1", "app:pr-2", "app:v1", f"app@{TWO}", SIGNATURE]),
        ([], ["quay.io/app"], None, ["quay.io/app:pr-1"]),
        (["*"], [], 100, ["app:pr-1"]),
        (["app:v1", "app:pr-1", "app:absent"], [], 100, ["app:pr-1"]),
    ],
)
def test_remove_selects_only_what_is_meant(words, repositories, older_than_s, names):
    assert [str(each).removeprefix(OWN) for each in select_names(VIEW, words, repositories, older_than_s)] == names


def test_a_repository_has_no_tag():
    with pytest.raises(AgentError, match="without a tag"):
        select_names(VIEW, [], ["app:v1"], None)


@pytest.mark.slow
async def test_a_dry_run_removes_nothing_and_warns_of_an_image_in_use(tmp_path, capsys, monkeypatch):
    def in_use(options, ask=remove.pushed_view):
        view = ask(options)
        view["images"][0]["in_use"] = True
        return view

    monkeypatch.setattr(remove, "pushed_view", in_use)
    async with agents(tmp_path) as (agent,):
        for tag in ("pr-1", "pr-2", "v1"):
            assert (await agent.push(tag, tag.encode())).status == 201
        assert await agent.command("remove", "app:v2", "--dry-run") == 1
        for flags, verb, left in ((["--dry-run"], "would remove", 3), ([], "removed", 1)):
            assert await agent.command("remove", "app:pr-*", *flags) == 0
            printed, remarks = capsys.readouterr()
            assert printed == f"{verb} {OWN}app:pr-1\n{verb} {OWN}app:pr-2\n"
            assert f"warning: {OWN}app:pr-1 is in use" in remarks
            assert len(await agent.images()) == left
        assert await agent.command("remove", "--repository", "app") == 0
        assert not await agent.images()


@pytest.mark.slow
async def test_a_pattern_says_which_registries_it_skips(tmp_path, capsys):
    async with agents(tmp_path, push_registries="vendor.test") as (agent,):
        await agent.push("v1", b"one", repository="/v2/vendor.test/app")
        await agent.push(SIGNATURE.partition(":")[2], b"of an image that is long gone")
        assert await agent.command("remove", "*", "--older-than", "0s") == 0
        assert "skipped 1 name of vendor.test; use the pattern 'vendor.test/*'" in capsys.readouterr().err
        assert list(await agent.images()) == ["vendor.test/app:v1"]
