"""Runs a real forward proxy that requires a login, Squid or Tinyproxy, as in a company network."""

import secrets
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from tests.lab.process import Process, run
from tests.lab.requirements import require

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

PASSWORDS = {"squid": "p@ss w:rd/#", "tinyproxy": "only-plain-letters"}
"""For each product, the password of `USER`."""
USER = "node"
PORT = 3128


@asynccontextmanager
async def forward_proxy(product: str, host: str) -> AsyncIterator[Process]:
    """Run a proxy on `PORT` of `host`. It forwards only to that same host."""
    require(product)
    with TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)  # Squid drops its root privileges
        file = directory / "proxy.conf"
        if product == "squid":
            hashed = await run("openssl", "passwd", "-6", PASSWORDS[product])
            (directory / "passwords").write_text(f"{USER}:{hashed}")
            file.write_text(_squid(host, directory / "passwords"))
            command = ["squid", "-N", "-d", "1", "-n", f"lab{secrets.token_hex(4)}", "-f", file]
        else:
            (directory / "hosts").write_text(f"^{host}$\n")
            file.write_text(_tinyproxy(host, directory / "hosts"))
            command = ["tinyproxy", "-d", "-c", file]
        process = Process(product, command, directory / "log")
        try:
            await process.start()
            await process.listening(host, PORT)
            yield process
        finally:
            await process.stop()


def _squid(host: str, passwords: Path) -> str:
    return f"""\
http_port {host}:{PORT}
visible_hostname proxy.test
auth_param basic program /usr/lib/squid/basic_ncsa_auth {passwords}
acl known proxy_auth REQUIRED
acl lab dst -n {host}
http_access allow known lab
http_access deny all
access_log none
cache_log /dev/null
pid_filename none
netdb_filename none
pinger_enable off
dns_nameservers {host}
shutdown_lifetime 0 seconds
"""


def _tinyproxy(host: str, hosts: Path) -> str:
    return f"""\
Listen {host}
Port {PORT}
Timeout 60
BasicAuth {USER} {PASSWORDS["tinyproxy"]}
Filter "{hosts}"
FilterDefaultDeny Yes
"""
