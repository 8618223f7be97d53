"""Commands on booted machines, and checks of what they did."""

import pytest

from tests.lab import Registry
from tests.lab.booted import Booted
from tests.lab.process import CommandError

MEGABYTE = 1_000_000
SKVALLER = "/opt/skvaller/bin/skvaller"
PLACES = "/etc/containerd /etc/docker /etc/skvaller /etc/systemd /usr/local/bin /var/lib/skvaller"


async def files(machine: Booted) -> str:
    """List all files in the directories that the command may write to, with their checksums and modes."""
    kinds = "-type f -exec sha256sum {} + -exec stat --format='%a %n' {} + -o -print"
    return await machine.run(f"find {PLACES} {kinds} 2>&1 | sort")


async def start_containerd(machine: Booted, registry: Registry) -> None:
    """Start containerd with Debian's configuration, and a registry that an operator configured."""
    hosts = f"/etc/containerd/certs.d/{registry.name}"
    text = f'server = "{registry.url}"\\n[host."{registry.url}"]\\n'
    await machine.run(f"mkdir -p {hosts} && printf '{text}' > {hosts}/hosts.toml && systemctl start containerd")


async def refused(machine: Booted, command: str) -> str:
    """Run a command that must fail, and return its output."""
    with pytest.raises(CommandError) as raised:
        await machine.run(command)
    return str(raised.value)


async def works(machine: Booted, command: str) -> bool:
    try:
        await machine.run(command)
    except CommandError:
        return False
    return True
