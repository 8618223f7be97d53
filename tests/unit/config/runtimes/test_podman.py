"""The drop-in for podman's registries.conf repeats the operator's tables, and adds only the mirror."""

import os
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.cli import main
from mirror.config.runtimes.atomic_files import Action, FileTextError
from mirror.config.runtimes.containerd import Mode
from mirror.config.runtimes.podman import (
    DROP_IN,
    MADE,
    WITH,
    RegistriesConf,
    cleanup,
    configure,
    drop_in,
    review,
    text_with_mirror,
)
from mirror.config.settings.registry_ports import RegistryPort
from tests.unit.config.runtimes.file_trees import put, tree

MIRROR = "http://127.0.0.1:29990"


def ours(registry: str) -> dict[str, Any]:
    return {"location": f"127.0.0.1:29990/{registry}", "insecure": True}


# The existing configuration, the named registries, and the expected drop-in.

SITUATIONS: dict[str, tuple[str, list[str], list[dict[str, Any]]]] = {
    "nothing": (
        "",
        ["docker.io"],
        [{"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]}],
    ),
    "two registries": (
        "",
        ["quay.io", "docker.io"],
        [
            {"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]},
            {"prefix": "quay.io", "location": "quay.io", "mirror": [ours("quay.io")]},
        ],
    ),
    "one that is not named stays out": (
        '[[registry]]\nprefix = "ghcr.io"\nlocation = "ghcr.io"\ninsecure = true\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]}],
    ),
    "settings of the registry": (
        '[[registry]]\nlocation = "reg.example"\ninsecure = true\nmirror-by-digest-only = true\n',
        ["reg.example"],
        [
            {
                "prefix": "reg.example",
                "location": "reg.example",
                "insecure": True,
                "mirror-by-digest-only": True,
                "mirror": [ours("reg.example")],
            }
        ],
    ),
    "a registry at a port, for which there is no path": ("", ["reg.example:5000"], []),
    "a location at a port": ('[[registry]]\nprefix = "a.example"\nlocation = "b.example:5000"\n', ["a.example"], []),
    "other mirrors come after ours": (
        (
            '[[registry]]\nprefix = "docker.io"\nlocation = "docker.io"\n'
            '[[registry.mirror]]\nlocation = "cache.example"\npull-from-mirror = "digest-only"\n'
        ),
        ["docker.io"],
        [
            {
                "prefix": "docker.io",
                "location": "docker.io",
                "mirror": [ours("docker.io"), {"location": "cache.example", "pull-from-mirror": "digest-only"}],
            }
        ],
    ),
    "a registry that is somewhere else is asked for under that name": (
        '[[registry]]\nprefix = "docker.io"\nlocation = "cache.example/hub"\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": "cache.example/hub", "mirror": [ours("cache.example/hub")]}],
    ),
    "a longer prefix, which outranks the registry's": (
        '[[registry]]\nprefix = "docker.io/library"\nlocation = "reg.example/library"\n',
        ["docker.io"],
        [
            {"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]},
            {
                "prefix": "docker.io/library",
                "location": "reg.example/library",
                "mirror": [ours("reg.example/library")],
            },
        ],
    ),
    "a name that begins alike": (
        '[[registry]]\nprefix = "docker.io.example"\nlocation = "x.example"\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]}],
    ),
    "blocked": ('[[registry]]\nprefix = "docker.io"\nblocked = true\n', ["docker.io"], []),
    "a slash at the end": (
        '[[registry]]\nprefix = "docker.io/"\nlocation = "docker.io"\ninsecure = true\n',
        ["docker.io"],
        [{"prefix": "docker.io/", "location": "docker.io", "insecure": True, "mirror": [ours("docker.io")]}],
    ),
    "a key and a value that need quotes": (
        '[[registry]]\nlocation = "docker.io"\n"a key" = "\\u007f"\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": "docker.io", "a key": "\x7f", "mirror": [ours("docker.io")]}],
    ),
    "a wildcard": ('[[registry]]\nprefix = "*.example"\ninsecure = true\n', ["reg.example"], []),
    "a mirror that the operator wrote is not doubled": (
        '[[registry]]\nprefix = "docker.io"\n[[registry.mirror]]\nlocation = "127.0.0.1:29990/docker.io"\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": "docker.io", "mirror": [ours("docker.io")]}],
    ),
    "a quote in a value": (
        '[[registry]]\nprefix = "docker.io"\nlocation = "reg.example/\\"x\\\\"\n',
        ["docker.io"],
        [{"prefix": "docker.io", "location": 'reg.example/"x\\', "mirror": [ours('reg.example/"x\\')]}],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("before", "registries", "after"), SITUATIONS.values(), ids=SITUATIONS.keys())
def test_the_drop_in_repeats_the_tables_in_effect_with_the_mirror_first(
    tmp_path: Path, before: str, registries: list[str], after: list[dict[str, Any]]
) -> None:
    file = put(tmp_path, "containers/registries.conf", f'unqualified-search-registries = ["docker.io"]\n{before}')
    original = tree(tmp_path)
    options = RegistriesConf(file, MIRROR, registries)
    assert configure(options)[0].action is Action.CREATED
    drop_in = tmp_path / "containers/registries.conf.d" / DROP_IN
    assert tomllib.loads(drop_in.read_text()).get("registry", []) == after
    assert configure(options)[0].action is Action.UNCHANGED
    assert [change.action for change in cleanup(file)] == [Action.REMOVED]
    assert tree(tmp_path) == original
    assert cleanup(file) == []


@pytest.mark.parametrize("has_directory", [False, True])
def test_all_users_can_read_new_files_whatever_the_umask(tmp_path, has_directory):
    main = tmp_path / ".config" / "containers" / "registries.conf"
    (drop_in(main) if has_directory else main).parent.mkdir(parents=True)
    main.write_text("")
    before = set(tmp_path.rglob("*"))
    umask = os.umask(0o077)
    try:
        configure(RegistriesConf(main, "http://127.0.0.1:29990", ["docker.io"], certificate="a certificate"))
    finally:
        os.umask(umask)
    modes = {each: each.stat().st_mode & 0o777 for each in set(tmp_path.rglob("*")) - before}
    assert {drop_in(main), main.parent / "certs.d" / "127.0.0.1:29990" / "skvaller.crt"} < modes.keys()
    assert modes == {each: 0o755 if each.is_dir() else 0o644 for each in modes}


def test_other_drop_ins_apply_in_their_order(tmp_path: Path) -> None:
    file = put(tmp_path, "registries.conf", '[[registry]]\nprefix = "docker.io"\nlocation = "a.example"\n')
    put(tmp_path, "registries.conf.d/50.conf", '[[registry]]\nprefix = "docker.io"\nlocation = "b.example"\n')
    put(tmp_path, "registries.conf.d/60.txt", '[[registry]]\nprefix = "docker.io"\nlocation = "c.example"\n')
    original = tree(tmp_path)
    configure(RegistriesConf(file, MIRROR, ["docker.io"]))
    (table,) = tomllib.loads((tmp_path / "registries.conf.d" / DROP_IN).read_text())["registry"]
    assert table["location"] == "b.example"
    cleanup(file)
    assert tree(tmp_path) == original


def test_a_prefix_in_a_later_file_is_reported_and_not_repeated(tmp_path: Path) -> None:
    file = tmp_path / "registries.conf"
    put(
        tmp_path,
        "registries.conf.d/zzz.conf",
        '[[registry]]\nlocation = "docker.io"\n[[registry]]\nprefix = "a.io/x"\n',
    )
    changes = configure(RegistriesConf(file, MIRROR, ["docker.io", "a.io", "quay.io"]))
    assert [change.action for change in changes] == [Action.CREATED, Action.SKIPPED, Action.SKIPPED]
    assert [change.detail.partition(" over")[0] for change in changes[1:]] == [
        "a.io/x: zzz.conf",
        "docker.io: zzz.conf",
    ]
    written = tomllib.loads((tmp_path / "registries.conf.d" / DROP_IN).read_text())["registry"]
    assert [table["prefix"] for table in written] == ["a.io", "quay.io"]


@pytest.mark.slow
@pytest.mark.parametrize("ports", [(), (RegistryPort("docker.io", 29996),)], ids=["no ports", "a port"])
@pytest.mark.parametrize("mode", Mode)
def test_a_review_detects_that_the_other_files_have_changed(
    tmp_path: Path, mode: Mode, ports: tuple[RegistryPort, ...]
) -> None:
    file = put(tmp_path, "registries.conf", '[[registry]]\nprefix = "docker.io"\n')
    assert review(file) is None
    configure(RegistriesConf(file, MIRROR, ["docker.io", "quay.io"], mode, ports))
    found = review(file)
    assert found is not None
    assert not found.outdated
    put(tmp_path, "registries.conf", '[[registry]]\nprefix = "docker.io"\nblocked = true\n')
    original = tree(tmp_path)
    found = review(file)
    assert found is not None
    assert found.outdated
    assert found.skipped == {"docker.io": "it is blocked"}
    assert tree(tmp_path) == original
    with pytest.raises(SystemExit):
        main(found.command.split()[1:])
    assert review(file) == replace(found, outdated=False)


def test_a_review_reports_an_unreadable_file(tmp_path: Path) -> None:
    file = tmp_path / "registries.conf"
    configure(RegistriesConf(file, MIRROR, ["docker.io"]))
    put(tmp_path, "registries.conf", "[")
    found = review(file)
    assert found is not None
    assert "not valid TOML" in found.error


@pytest.mark.parametrize("options", ["", f"{WITH}--mirror\n", f"{WITH}--mirror {MIRROR} --mode x\n"])
def test_a_drop_in_that_does_not_say_how_it_was_made_is_outdated(tmp_path: Path, options: str) -> None:
    put(tmp_path, f"registries.conf.d/{DROP_IN}", f"{MADE}0.\n{options}")
    found = review(tmp_path / "registries.conf")
    assert found is not None
    assert found.outdated


@pytest.mark.parametrize(
    ("location", "registry", "mirror"),
    [
        ("docker.io", "docker.io", "127.0.0.1:29996"),
        ("docker.io/library", "docker.io", "127.0.0.1:29996/library"),
        ("reg.example:5000", "reg.example:5000", "127.0.0.1:29997"),
        ("reg.example:5000/team", "reg.example:5000", "127.0.0.1:29997/team"),
        ("quay.io", "quay.io", "127.0.0.1:29990/quay.io"),
    ],
)
def test_a_registry_with_its_own_port_uses_that_port(location: str, registry: str, mirror: str) -> None:
    ports = [RegistryPort("docker.io", 29996), RegistryPort("reg.example:5000", 29997)]
    document = {"registry": [{"prefix": registry, "location": location}]}
    text, skipped = text_with_mirror([document], MIRROR, [registry], Mode.PREPEND, ports)
    (table,) = tomllib.loads(text)["registry"]
    assert table == {
        "prefix": registry,
        "location": location,
        "mirror": [{"location": mirror, "insecure": True}],
    }
    assert not skipped


@pytest.mark.parametrize(("mode", "order"), [(Mode.PREPEND, [0, 1]), (Mode.APPEND, [1, 0]), (Mode.KEEP, [])], ids=str)
def test_the_mode_says_where_the_mirror_goes(mode: Mode, order: list[int]) -> None:
    mirrors = [ours("docker.io"), {"location": "cache.example"}]
    document = {"registry": [{"prefix": "docker.io", "mirror": [mirrors[1]]}]}
    text, skipped = text_with_mirror([document], MIRROR, ["docker.io"], mode)
    tables = tomllib.loads(text).get("registry", [])
    assert [table["mirror"] for table in tables] == ([[mirrors[each] for each in order]] if order else [])
    assert bool(skipped) == (mode is Mode.KEEP)


def test_a_mirror_over_tls_on_ipv6_is_written_as_podman_reads_it() -> None:
    text, _ = text_with_mirror([], "https://[::1]:29990/", ["docker.io"], Mode.PREPEND)
    assert tomllib.loads(text)["registry"][0]["mirror"] == [{"location": "[::1]:29990/docker.io"}]


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("registries.conf", "[", "not valid TOML"),
        ("registries.conf", "x = " + "[" * 5000, "not valid TOML"),
        ("registries.conf", "registry = [1]\n", "not a table"),
        ("registries.conf", '[[registry]]\nprefix = "docker.io"\nmirror = [1]\n', "not a table"),
        ("registries.conf", '[[registry]]\nprefix = "docker.io"\nmirror = "x"\n', "not a table"),
        ("registries.conf", '[[registry]]\nprefix = "docker.io"\nx = [1]\n', "cannot be repeated"),
        (f"registries.conf.d/{DROP_IN}", "# mine\n", "did not write it"),
    ],
)
def test_a_value_that_cannot_be_repeated_is_reported_and_nothing_changes(
    tmp_path: Path, name: str, text: str, said: str
) -> None:
    put(tmp_path, name, text)
    original = tree(tmp_path)
    (change,) = configure(RegistriesConf(tmp_path / "registries.conf", MIRROR, ["docker.io"]))
    assert change.failed
    assert said in change.detail
    cleanup(tmp_path / "registries.conf")
    assert tree(tmp_path) == original


def run(arguments: list[str]) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(arguments)
    assert isinstance(exit_.value.code, int)
    return exit_.value.code


@pytest.mark.slow
def test_the_command_configures_both_runtimes_and_cleans_up_after_both(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    places = ["--certs-dir", str(tmp_path / "certs.d"), "--registries-conf", str(tmp_path / "c" / "registries.conf")]
    assert run(["configure", *places, "--runtime", "podman"]) == 2
    assert "name some" in capsys.readouterr().err
    assert run(["configure", *places, "--runtime", "podman", "--registry-ports", "docker.io"]) == 2
    assert "NAME=PORT" in capsys.readouterr().err
    podman = ["--runtime", "podman", "--registry-ports", "docker.io=29996"]
    assert run(["configure", *places, *podman, "--runtime", "containerd"]) == 0
    assert '"127.0.0.1:29996"' in (tmp_path / "c" / "registries.conf.d" / DROP_IN).read_text()
    assert run(["configure", *places, "--runtime", "podman", "--runtime", "containerd", "--registry", "docker.io"]) == 0
    assert sorted(path.name for path in tmp_path.rglob("*.*") if path.is_file()) == [
        "hosts.toml",
        "hosts.toml",
        DROP_IN,
    ]
    assert run(["cleanup", *places]) == 0
    assert tree(tmp_path) == {}


def test_docker_hub_is_configured_under_its_old_name_where_runtimes_look(tmp_path: Path) -> None:
    places = ["--certs-dir", str(tmp_path / "certs.d"), "--registries-conf", str(tmp_path / "registries.conf")]
    runtimes = ["--runtime", "podman", "--runtime", "containerd"]
    assert run(["configure", *places, *runtimes, "--registry", "index.docker.io"]) == 0
    assert (tmp_path / "certs.d" / "docker.io" / "hosts.toml").exists()
    assert 'prefix = "docker.io"' in (tmp_path / "registries.conf.d" / DROP_IN).read_text()


VALUES = st.one_of(
    st.booleans(), st.integers(-9, 9), st.text(st.characters(exclude_categories=["Cs", "Cc"]), max_size=8)
)
TABLES = st.fixed_dictionaries(
    {"prefix": st.sampled_from(["docker.io", "docker.io/library", "*.io", "quay.io"])},
    optional={
        "location": st.text("abc./:", min_size=1, max_size=8),
        "blocked": st.booleans(),
        "insecure": st.booleans(),
        "other": VALUES,
        "mirror": st.lists(st.fixed_dictionaries({"location": st.text("abc.", min_size=1)}, optional={"x": VALUES})),
    },
)


@pytest.mark.slow
@given(st.lists(TABLES, max_size=4), st.sampled_from(Mode))
def test_repeated_tables_are_unchanged_except_for_the_mirror(tables: list[dict[str, Any]], mode: Mode) -> None:
    try:
        text, _ = text_with_mirror([{"registry": tables}], MIRROR, ["docker.io"], mode)
    except FileTextError:
        return
    first = {table["prefix"]: table for table in reversed(tables)}
    for written in tomllib.loads(text).get("registry", []):
        before = first.get(written["prefix"], {})
        mirrors = [each for each in written.pop("mirror", []) if not each["location"].startswith("127.0.0.1:29990/")]
        assert mirrors == before.get("mirror", [])
        assert {key: written[key] for key in before if key != "mirror"} == {
            key: value for key, value in before.items() if key != "mirror"
        }


VERSION_1 = """\
[registries.search]
registries = ['registry.example', 'docker.io']
[registries.insecure]
registries = ['plain.example']
[registries.block]
registries = ['blocked.example']
"""


def put_conf(root: Path, text: str) -> Path:
    return put(root, "registries.conf", text)


def written(conf: Path) -> list[dict[str, Any]]:
    """The tables of the drop-in."""
    tables: list[dict[str, Any]] = tomllib.loads(Path(f"{conf}.d", DROP_IN).read_text()).get("registry", [])
    return tables


def test_a_file_of_version_1_stays_and_its_settings_still_apply(tmp_path: Path) -> None:
    conf = put_conf(tmp_path, VERSION_1)
    changes = configure(RegistriesConf(conf, MIRROR, ["docker.io", "plain.example", "blocked.example"]))
    assert [change.action for change in changes] == [Action.CREATED, Action.SKIPPED]
    assert [(table["prefix"], table.get("insecure")) for table in written(conf)] == [
        ("docker.io", None),
        ("plain.example", True),
    ]
    assert conf.read_text() == VERSION_1


def test_the_first_of_two_equal_prefixes_still_applies(tmp_path: Path) -> None:
    names = ("docker.io", "other.example")
    pairs = [(name, place) for name in names for place in ("one.example", "two.example")]
    text = "".join(f'[[registry]]\nprefix = "{name}"\nlocation = "{place}"\n' for name, place in pairs)
    conf = put_conf(tmp_path, text)
    configure(RegistriesConf(conf, MIRROR, ["docker.io"]))
    assert [(table["prefix"], table["location"], len(table.get("mirror", []))) for table in written(conf)] == [
        ("docker.io", "one.example", 1),
        ("other.example", "one.example", 0),
    ]


def test_localhost_is_skipped_because_it_matches_all_its_ports(tmp_path: Path) -> None:
    conf = tmp_path / "registries.conf"
    ports = [RegistryPort("localhost:5000", 29996)]
    changes = configure(RegistriesConf(conf, MIRROR, ["localhost", "localhost:5000"], ports=ports))
    assert [table["prefix"] for table in written(conf)] == ["localhost:5000"]
    assert "localhost:5000 and every other port" in changes[-1].detail


SIGNED = """\
# where signatures are
default-docker:
  lookaside: file:///var/lib/containers/sigstore
docker:
  "docker.io":  # the Hub
    use-sigstore-attachments: true
  docker.io/team:
    lookaside: https://signatures.example/team
  other.example:
    lookaside: https://signatures.example
"""


def test_a_registry_port_gets_the_signature_settings_of_its_registry(tmp_path: Path) -> None:
    conf = put_conf(tmp_path, "")
    put(tmp_path, "registries.d/hub.yaml", SIGNED)
    before = tree(tmp_path)
    ports = [RegistryPort("docker.io", 29996)]
    changes = configure(RegistriesConf(conf, MIRROR, ["docker.io", "other.example"], ports=ports))
    assert "signatures" in changes[-1].detail
    assert [table["prefix"] for table in written(conf)] == ["docker.io"]
    assert (tmp_path / "registries.d" / "zz-skvaller.yaml").read_text().splitlines()[1:] == [
        "docker:",
        "  127.0.0.1:29996:",
        "    use-sigstore-attachments: true",
        "  127.0.0.1:29996/team:",
        "    lookaside: https://signatures.example/team",
    ]
    assert not any(change.failed for change in configure(RegistriesConf(conf, MIRROR, ["docker.io"], ports=ports)))
    cleanup(conf)
    assert tree(tmp_path) == before


def test_unparsable_signature_settings_leave_podman_unconfigured(tmp_path: Path) -> None:
    conf = put_conf(tmp_path, "")
    put(tmp_path, "registries.d/odd.yaml", "docker: {docker.io: {lookaside: x}}\n")
    before = tree(tmp_path)
    assert [change.action for change in configure(RegistriesConf(conf, MIRROR, ["docker.io"]))] == [Action.FAILED]
    assert tree(tmp_path) == before


def test_a_foreign_file_in_place_of_the_signature_settings_leaves_podman_unconfigured(tmp_path: Path) -> None:
    conf = put_conf(tmp_path, "")
    put(tmp_path, "registries.d/hub.yaml", SIGNED)
    put(tmp_path, "registries.d/zz-skvaller.yaml", "docker:\n")
    before = tree(tmp_path)
    [change] = configure(RegistriesConf(conf, MIRROR, ["docker.io"], ports=[RegistryPort("docker.io", 29996)]))
    assert change.failed
    assert "zz-skvaller.yaml" in change.detail
    assert cleanup(conf) == []
    assert tree(tmp_path) == before


def test_the_insecure_target_of_a_redirect_gets_no_second_table_which_podman_would_reject() -> None:
    document = {"registry": [{"prefix": "corp.test", "location": "cache.test:5000", "insecure": True}]}
    ports = [RegistryPort("cache.test:5000", 29996)]
    names = ["corp.test", "cache.test:5000"]
    text, skipped = text_with_mirror([document], "http://127.0.0.1:29990", names, Mode.PREPEND, ports)
    [table] = tomllib.loads(text)["registry"]
    assert (table["prefix"], table["mirror"][0]["location"]) == ("corp.test", "127.0.0.1:29996")
    assert list(skipped) == ["cache.test:5000"]
