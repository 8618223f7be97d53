"""The version of Skvaller. It is written out here, because `importlib.metadata` would slow an agent's start by 5 %."""


def installed_version() -> str:
    """The version, as in `pyproject.toml`."""
    return "0.17.0"
