"""Quoting in the systemd units. `tests/integration/install/test_install.py` runs the units."""

from pathlib import Path

from mirror.config.installation.units import unit_texts


def test_a_path_with_spaces_and_percent_signs_is_one_argument() -> None:
    texts = unit_texts(Path("/opt/my 100%/skvaller"), Path("/etc/skvaller/skvaller.toml"))
    assert (
        'ExecStart="/opt/my 100%%/skvaller" serve --config /etc/skvaller/skvaller.toml\n' in texts["skvaller.service"]
    )
    assert not [line for text in texts.values() for line in text.splitlines() if line.count("@") > 1]
