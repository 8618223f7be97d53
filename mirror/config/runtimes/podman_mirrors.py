"""Reads the mirrors that podman and CRI-O would ask after the agent, so that the agent asks them too.

Only the tables of registries.conf that list the agent matter. The client itself tries the mirrors before the agent.

Source: containers-registries.conf(5) and containers-certs.d(5).
"""

import logging
import re
from itertools import dropwhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.existing_hosts import is_this_agent
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.pasted_keys import has_pasted_key
from mirror.upstream.endpoints import Endpoint, usual_endpoint

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

DOCKER_CERTS: Final = Path("/etc/docker/certs.d")

log = logging.getLogger("mirror.takeover")


def conf_files(main: Path) -> list[Path]:
    """Return a registries.conf and its drop-ins, in the order in which podman reads them. Blocks."""
    try:
        return [main, *sorted(Path(f"{main}.d").glob("*.conf"))]
    except OSError:
        return [main]


def read_podman_mirrors(main: Path, own_ports: Collection[int]) -> dict[str, tuple[Endpoint, ...]]:
    """Return the mirrors after the agent, by the `location` of their table, such as `docker.io/library`. Blocks."""
    by_prefix = {}
    for file in conf_files(main):
        try:
            for table in parse_toml(file.read_text()).get("registry", ()):
                location = (table.get("location") or table["prefix"]).rstrip("/")
                mirrors = [_endpoint(location, table, each, main.parent) for each in table.get("mirror", ())]
                by_prefix[table.get("prefix", "").rstrip("/") or location] = location, mirrors
        except FileNotFoundError:
            continue
        except (OSError, AttributeError, KeyError, TypeError, *TOML_ERRORS) as error:  # podman rejects such a file too
            cause = "it has a pasted key or certificate" if has_pasted_key(str(error)) else error
            log.warning("ignoring %s, which is not a readable registries.conf: %s", file, cause)

    def is_other(mirror: Endpoint) -> bool:
        return not any(is_this_agent(mirror, port) for port in own_ports)

    return {
        location: tuple(filter(is_other, from_agent))
        for location, mirrors in by_prefix.values()
        if (from_agent := list(dropwhile(is_other, mirrors)))
    }


def _endpoint(location: str, table: Mapping[str, Any], mirror: Mapping[str, Any], directory: Path) -> Endpoint:
    host, _, path = mirror["location"].rstrip("/").partition("/")
    is_insecure = mirror.get("insecure") is True
    files = sorted((directory / "certs.d" / host).glob("*")) or sorted((DOCKER_CERTS / host).glob("*"))
    return Endpoint(
        Endpoint.read_url(f"http://{host}" if is_insecure else usual_endpoint(host).url),
        ca_files=tuple(file for file in files if file.suffix == ".crt"),
        client_certificates=tuple((file, file.with_suffix(".key")) for file in files if file.suffix == ".cert"),
        skip_verify=is_insecure,
        tls_first=is_insecure,
        resolves=not table.get("mirror-by-digest-only") and mirror.get("pull-from-mirror") != "digest-only",
        rewrites=(_rewrite(location.partition("/")[2], path),),
        lets_log_in=True,
    )


def _rewrite(old: str, new: str) -> tuple[str, str]:
    """Return the rewrite that replaces the leading path `old` of a repository's name. Either path may be empty."""
    if old and new:
        return f"^{re.escape(old)}", new
    return f"^{re.escape(old)}/" if old else "^", f"{new}/" if new else ""
