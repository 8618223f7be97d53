"""Which address is detected, and when it counts as changed. `test_install.py` has a real kernel."""

from pathlib import Path

import pytest

from mirror.config.settings import own_address
from mirror.config.settings.own_address import detect, successor, with_own_address
from mirror.config.settings.settings import Settings
from mirror.core.options import SettingsError


@pytest.fixture
def routes(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The source address for each host. The machine has exactly these addresses."""
    table = {"192.0.2.1": "203.0.113.7", "seed": "10.0.0.7", "fd00::1": "fd00::7", "myself": "127.0.0.1"}
    monkeypatch.setattr(own_address, "source_addresses", lambda host: [table[host]] if host in table else [])
    monkeypatch.setattr(own_address, "is_assigned", lambda address: address in table.values())
    return table


@pytest.mark.usefixtures("routes")
@pytest.mark.parametrize(
    ("seeds", "address"),
    [
        ([], "203.0.113.7"),
        (["myself:29993", "unknown:29993", "seed:29993"], "10.0.0.7"),
        (["[fd00::1]:29993"], "fd00::7"),
        (["https://me:password@seed/list"], "10.0.0.7"),
        (["lease:seed"], "203.0.113.7"),
    ],
)
def test_the_route_to_a_seed_comes_before_the_default_route(seeds: list[str], address: str) -> None:
    assert detect(seeds) == address


def test_only_another_usable_address_is_a_change(routes: dict[str, str]) -> None:
    assert successor("10.0.0.7", ["seed:1"]) == ""
    assert successor("10.0.0.7", ["unknown:1"]) == "", "the name server is down"
    assert successor("10.0.0.6", ["seed:1"]) == "10.0.0.7"
    assert successor("203.0.113.6", []) == "203.0.113.7"
    routes.clear()
    assert successor("10.0.0.7", ["seed:1"]) == "", "the link is down"


async def test_auto_needs_a_secret_and_a_route(routes: dict[str, str]) -> None:
    with pytest.raises(SettingsError, match="secret_file"):
        Settings(address="auto")
    settings = Settings(address="auto", secret_file=Path("/secret"))
    assert (await with_own_address(settings)).own_seed == "203.0.113.7:29993"
    routes.clear()
    with pytest.raises(OSError, match="--address"):
        await with_own_address(settings)
