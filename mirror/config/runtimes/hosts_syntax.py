"""Parses a hosts.toml as containerd 2 does. `mirror.config.runtimes.existing_hosts` says what the values mean.

containerd ignores a whole file for one value of the wrong type, and then uses neither its caches nor the agent.

Source: containerd's core/remotes/docker/config/hosts.go (`parseHostsFile`, `parseHostConfig`, `getSortedHosts`).
"""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.hosts_toml import HostsTextError
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.plain_text import BYTE_ORDER_MARK

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_CAPABILITIES: Final = frozenset({"pull", "resolve", "push", "referrers"})
_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_UNITS_S)})")
_DURATION: Final = re.compile(rf"[-+]?(?:0|(?:{_PART.pattern})+)")
_HEADER: Final = re.compile(r"^[ \t]*\[[^\r\n]*", re.MULTILINE)


def read_hosts_file(text: str) -> dict[str, Any]:
    """Return the top-level keys in lower case, with the hosts' tables under `host`. Raises one of `TOML_ERRORS`."""
    parsed = parse_toml(text)
    hosts = parsed.get("host", {})
    if not isinstance(hosts, dict):
        raise HostsTextError("its `host` is not a table")
    if hosts.keys() - _hosts_with_header(text):
        raise HostsTextError('each host needs a line such as [host."https://example.com"], or containerd 2 skips it')
    document = _read_table(parsed)
    if not isinstance(server := document.get("server", ""), str):
        raise HostsTextError("its `server` is not a string")
    if _lacks_scheme(server):
        document["server"] = ""
    return document | {"host": {url: _read_table(table) for url, table in hosts.items() if not _lacks_scheme(url)}}


def read_duration(text: str) -> float:
    """Return the seconds of a valid Go duration, such as `1m30s`."""
    seconds = sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(text))
    return -seconds if text.startswith("-") else seconds


def _hosts_with_header(text: str) -> set[str]:
    hosts: set[str] = set()
    for line in _HEADER.findall(text.removeprefix(BYTE_ORDER_MARK)):
        with suppress(*TOML_ERRORS, TypeError):  # a line of a list can start with a bracket too
            hosts.update(parse_toml(line).get("host", ()))
    return hosts


def _lacks_scheme(url: str) -> bool:
    """containerd adds no scheme to a name such as `httpcache.corp`, and then finds no host in it."""
    return url.startswith("http") and "://" not in url


def _read_table(table: object) -> dict[str, Any]:
    if not isinstance(table, dict):
        raise HostsTextError("one of its hosts is not a table")
    folded = {key.lower(): value for key, value in table.items()}
    for key, (is_valid, expected) in _KEYS.items():
        if key in folded and not is_valid(folded[key]):
            raise HostsTextError(f"`{key}` is not {expected}, so current containerd ignores the file")
    return folded


def _are_strings(value: object) -> bool:
    return all(isinstance(each, str) for each in (value if isinstance(value, list) else [value]))


def _are_capabilities(value: object) -> bool:
    return isinstance(value, list) and all(str(each).lower() in _CAPABILITIES for each in value)


def _are_certificates(value: Any) -> bool:
    entries = value if isinstance(value, list) else [value]
    return all(_are_strings(each) and (isinstance(each, str) or len(each) == 2) for each in entries)


def _is_duration(value: object) -> bool:
    return isinstance(value, str) and bool(not value or _DURATION.fullmatch(value))


_KEYS: Final[Mapping[str, tuple[Callable[[Any], bool], str]]] = {
    "capabilities": (_are_capabilities, 'a list of "pull", "resolve", "push" or "referrers"'),
    "ca": (_are_strings, "a path or a list of paths"),
    "client": (_are_certificates, "a path, or a list of paths or pairs of paths"),
    "skip_verify": (lambda value: isinstance(value, bool), "true or false"),
    "override_path": (lambda value: isinstance(value, bool), "true or false"),
    "header": (lambda value: isinstance(value, dict) and all(map(_are_strings, value.values())), "a table of strings"),
    "dial_timeout": (_is_duration, 'a duration such as "1s"'),
}
