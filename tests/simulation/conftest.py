"""Fixtures for the tests that run in `tests.simulation.tag_world`."""

import sys
from pathlib import Path
from types import ModuleType

import pytest

from tests.lab.cache import run


@pytest.fixture
def _no_pauses(monkeypatch):
    """The world has its own clock, so a pull repeats its request without waiting in real time."""
    monkeypatch.setattr("mirror.pull.outages.attempts.ERRORS_SHARE", 0)


@pytest.fixture(scope="module")
def released():
    """The modules `keys` and `tags` of commit 53c9dd9."""
    modules = {name: ModuleType(f"released_{name}") for name in ("keys", "tags")}
    with pytest.MonkeyPatch.context() as patch:
        for name, module in modules.items():
            source = run("git", "show", f"53c9dd9:mirror/cluster/{name}.py", directory=Path(__file__).parent)
            patch.setitem(sys.modules, module.__name__, module)
            source = source.replace("from mirror.oci", "from mirror.core.oci")
            exec(source.replace("from mirror.cluster.keys", "from released_keys"), vars(module))
        yield modules
