"""containerd 1 gets `config_path` in the operator's own file, so that nothing hides later edits."""

from pathlib import Path

import pytest

from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd_config import OLDER, effective, load, whole_plugin
from mirror.config.runtimes.containerd_drop_in import NAME, disable, enable, written_files
from tests.unit.config.runtimes.file_trees import put, tree

VERSION = (1, 7, 24)
CERTS = Path("/etc/containerd/certs.d")
CRI = f'plugins."{OLDER}"'
PLUGIN = f'version = 2\n[{CRI}]\nsandbox_image = "old"\n'
DEFAULT = f'{PLUGIN}  [{CRI}.registry]\n    config_path = ""  # none\n'
TEXTS = {
    "no table": PLUGIN,
    "no table or final newline": PLUGIN.rstrip(),
    "an empty table": f"{PLUGIN}[{CRI}.registry]",
    "an empty setting": DEFAULT,
    "no final newline": DEFAULT.rstrip(),
    "BOM and CRLF": "\ufeff" + DEFAULT.replace("\n", "\r\n"),
    "file version 1": '[plugins.cri]\nsandbox_image = "old"\n',
}


def enabled(file: Path, certs: Path = CERTS) -> set[Action]:
    changes = enable(file, load(file, VERSION) if file.exists() else [], VERSION, certs, objection=lambda: "")
    assert not [change for change in changes if change.failed]
    assert effective(load(file, VERSION), VERSION).config_path == (certs,)
    return {change.action for change in changes}


def sandbox_image(file: Path) -> str:
    return whole_plugin(load(file, VERSION), VERSION, CERTS)["sandbox_image"]


def edit(file: Path) -> None:
    file.write_bytes(file.read_bytes().replace(b'"old"', b'"new"'))


def as_released(root: Path, marked: str, rest: str) -> Path:
    """Write the files that `configure --enable` of 0.5.0 left."""
    made = "# Made by `skvaller configure --enable`, made-directories=1.\n"
    drop_in = put(root, NAME, f'{made}{PLUGIN}  registry = {{config_path = "{CERTS}"}}\n')
    block = f"# >>> skvaller >>> (taken out by `skvaller cleanup`)\n{marked}\n# <<< skvaller <<<\n"
    return put(root, "config.toml", block.replace("OURS", f'"{drop_in}"') + rest)


@pytest.mark.parametrize("place", ["main file", "import", "link"])
@pytest.mark.parametrize("text", TEXTS.values(), ids=TEXTS)
def test_a_later_edit_takes_effect_and_is_all_that_cleanup_leaves(tmp_path: Path, text: str, place: str) -> None:
    file, own = tmp_path / "config.toml", put(tmp_path, "config.toml" if place == "main file" else "own.toml", text)
    if place == "import":
        file.write_text("version = 2\n" * ("version" in text) + 'imports = ["own.toml"]\n')
    elif place == "link":
        file.symlink_to(own)
    enabled(file, Path("/first"))
    assert (enabled(file), enabled(file)) == ({Action.CHANGED}, {Action.UNCHANGED})
    assert [path.resolve() for path in written_files(file)] == [own]
    edit(own)
    assert sandbox_image(file) == "new"
    disable(file)
    assert own.read_bytes().decode() == text.replace('"old"', '"new"')
    assert (file.is_symlink(), {*tmp_path.iterdir()}) == (place == "link", {file, own})


@pytest.mark.parametrize("upgrades", [True, False])
@pytest.mark.parametrize(
    ("marked", "rest", "original"),
    [
        ("imports = [OURS]", PLUGIN, PLUGIN),
        ("# before: imports = []\nimports = [OURS]", DEFAULT, f"imports = []\n{DEFAULT}"),
        ("version = 2\nimports = [OURS]", "", None),
        ("version = 2\nimports = [OURS]", PLUGIN.partition("\n")[2], PLUGIN),
    ],
    ids=["no imports", "imports", "created", "created and extended"],
)
def test_a_released_drop_in_is_replaced_and_cleaned_up(
    tmp_path: Path, marked: str, rest: str, original: str | None, upgrades: bool
) -> None:
    file = as_released(tmp_path, marked, rest)
    if upgrades:
        enabled(file)
        assert list(tmp_path.iterdir()) == [file]
    disable(file)
    assert [path.read_text() for path in tmp_path.iterdir()] == ([original] if original else [])


def test_an_import_that_another_tool_added_to_the_marked_line_survives_the_upgrade(tmp_path: Path) -> None:
    file = as_released(tmp_path, 'imports = [OURS, "gpu.toml"]', PLUGIN)
    gpu = put(tmp_path, "gpu.toml", "version = 2\n")
    enabled(file)
    assert enabled(file) == {Action.UNCHANGED}
    edit(file)
    assert sandbox_image(file) == "new"
    assert [change.action for change in disable(file)] == [Action.FAILED, Action.LEFT]
    assert gpu in dict(load(file, VERSION))


def test_keys_that_the_operator_adds_to_our_table_stay_in_it(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", PLUGIN)
    enabled(file)
    file.write_text(file.read_text() + "\n# ours\nheaders = {}\n")
    disable(file)
    assert file.read_text() == f"{PLUGIN}[{CRI}.registry]\n\n# ours\nheaders = {{}}\n"


def test_cleanup_deletes_no_line_that_the_operator_put_between_the_markers(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", PLUGIN)
    enabled(file)
    file.write_text(text := file.read_text().replace("# <<<", "headers = {}\n# <<<"))
    assert [change.action for change in disable(file)] == [Action.FAILED]
    assert file.read_text() == text


def test_an_inline_table_gets_the_drop_in_and_no_table_in_a_later_file_that_would_replace_it(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", f'imports = ["later.toml"]\n{PLUGIN}registry = {{}}\n')
    put(tmp_path, "later.toml", "version = 2\n")
    before = tree(tmp_path)
    enabled(file)
    assert (written_files(file), sandbox_image(file)) == ([tmp_path / NAME], "old")
    disable(file)
    assert tree(tmp_path) == before


def test_an_edit_for_the_wrong_file_version_is_replaced(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", original := 'imports = ["gpu.toml"]\n')
    gpu = put(tmp_path, "gpu.toml", "")
    enabled(file)
    assert "[plugins.cri.registry]" in file.read_text()
    gpu.write_text(PLUGIN)  # containerd now rejects that table's name
    enabled(file)
    assert (file.read_text(), written_files(file)) == (original, [gpu])
    disable(file)
    assert gpu.read_text() == PLUGIN
