"""The key file returns a node's keys after a restart, and is ignored if it is missing or damaged."""

from pathlib import Path

import pytest

from gossip.network.epoch_file import load_counter, save_counter
from gossip.network.key_file import load_keys, save_keys

KEYS = [b"a", b"b" * 1024, b"\n", bytes(33)]


@pytest.mark.parametrize("keys", [[], KEYS, [b"%033d" % number for number in range(65_536)]], ids=len)
def test_keys_are_loaded_only_for_the_epoch_that_saved_them(tmp_path: Path, keys: list[bytes]) -> None:
    epoch_file = tmp_path / "epoch"
    save_counter(epoch_file, 7)
    save_keys(epoch_file, 7, keys)
    assert load_keys(epoch_file, 7) == keys
    assert load_keys(epoch_file, 8) == []
    assert load_counter(epoch_file) == 7
    assert epoch_file.read_bytes() == b"7\n", "as former releases wrote and read it"


def test_a_damaged_file_is_ignored(tmp_path: Path) -> None:
    epoch_file, path = tmp_path / "epoch", tmp_path / "epoch.keys"
    save_keys(epoch_file, 7, KEYS)
    sound = path.read_bytes()
    for at in range(0, len(sound), 50):
        path.write_bytes(sound[:at])
        assert load_keys(epoch_file, 7) == []
        path.write_bytes(sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :])
        assert load_keys(epoch_file, 7) == []


def test_a_path_that_cannot_be_written_or_read_raises_no_error(tmp_path: Path) -> None:
    for epoch_file in (None, tmp_path / "missing" / "epoch", Path("/proc/self/epoch")):
        save_keys(epoch_file, 7, KEYS)
        assert load_keys(epoch_file, 7) == []
    (tmp_path / "epoch.keys").mkdir()
    save_keys(tmp_path / "epoch", 7, KEYS)
    assert load_keys(tmp_path / "epoch", 7) == []
