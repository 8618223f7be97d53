"""The units' words are systemd's. `tests/integration/install/test_install.py` runs them."""

from __future__ import annotations

from pathlib import Path

from mirror.config.installation.units import unit_texts


def test_a_path_is_one_word_whatever_is_in_it() -> None:
    texts = unit_texts(Path("/opt/my 100%/skvaller"), Path("/etc/skvaller/skvaller.toml"))
    assert (
        'ExecStart="/opt/my 100%%/skvaller" serve --config /etc/skvaller/skvaller.toml\n' in texts["skvaller.service"]
    )
    assert not [line for text in texts.values() for line in text.splitlines() if line.count("@") > 1]
