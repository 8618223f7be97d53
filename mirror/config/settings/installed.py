"""Finds the files and the client port of the agent on this machine, so that commands need no flags for them."""

import os
from pathlib import Path
from typing import Final

from mirror.config.settings.settings import CONFIG_VARIABLE, ENVIRONMENT_PREFIX, Settings, load, read_variable
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.addresses import host_port
from mirror.core.options import SettingsError

SETTINGS_FILE: Final = Path("/etc/skvaller/skvaller.toml")
SECRET_FILE: Final = Path("/etc/skvaller/secret")
STATE_DIRECTORY: Final = Path("/var/lib/skvaller")


def client_url() -> str:
    """The URL of the client port of this machine's agent."""
    return url_of(configured("client_address") or "127.0.0.1", configured("client_port") or 29990)


def secret_file() -> Path | None:
    """The path of the file with the cluster secret of this machine's agent, or None if none is configured."""
    named = configured("secret_file")
    return Path(named) if named else None


def configured(name: str) -> str:
    """The text of a setting of this machine's agent, from the environment or the settings file; empty if unset."""
    if text := read_variable(os.environ, ENVIRONMENT_PREFIX + name.upper()):
        return text
    try:
        return str(parse_toml(settings_file().read_text(encoding="utf-8")).get(name, ""))
    except (OSError, *TOML_ERRORS):
        return ""  # `serve` and `doctor` report what is wrong with the file


def settings_file() -> Path:
    """The path of the settings file of this machine's agent."""
    return Path(read_variable(os.environ, CONFIG_VARIABLE) or SETTINGS_FILE)


def settings_or_defaults(file: Path) -> Settings:
    """The settings in a file, or the defaults if it cannot be read."""
    try:
        return load({}, {}, file)
    except SettingsError:
        return Settings()


def url_of(address: str, port: object) -> str:
    """The URL of an agent with this client address and port."""
    return f"http://{host_port(address, port)}"
