"""Boots a copy of the host's Debian under systemd, in its own root directory, namespaces and cgroup.

Everything written there is discarded afterwards. Skvaller is installed in /opt/skvaller as the manual describes, using
the code and the Python of the test run. The boot stops at basic.target, so none of the host's services starts a second
time.
"""

import asyncio
import os
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from tests.lab.process import Process, run
from tests.lab.requirements import require
from tests.support.restarts import assert_no_restart

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.lab.node import Node

ROOT = Path(__file__).parent.parent.parent
BOOT_TIMEOUT_S = 30.0
CGROUPS = Path("/sys/fs/cgroup")
DOCKER_CONTROLLERS = ("devices", "freezer")
"""The controllers that Docker needs under cgroup v1."""

SCRIPT = r"""
set -e
mount -t tmpfs tmpfs "$PLACE"
mkdir "$PLACE/upper" "$PLACE/work" "$PLACE/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$PLACE/upper,workdir=$PLACE/work" "$PLACE/root"
cd "$PLACE/root"
number=0
for each in $SEEN; do
    mkdir "opt/seen$number" && mount --bind "$each" "opt/seen$number" && number=$((number + 1))
done
if [ -n "$DOCKER" ]; then mkdir opt/docker && mount --bind -o ro "$DOCKER" opt/docker; fi
mkdir -p opt/skvaller/bin "opt/skvaller/lib/$PYTHON/site-packages"
ln -s "/opt/seen0/bin/$PYTHON" opt/skvaller/bin/python
echo 'home = /opt/seen0/bin' > opt/skvaller/pyvenv.cfg
for place in $(seq 1 $((number - 1))); do
    echo "/opt/seen$place" >> "opt/skvaller/lib/$PYTHON/site-packages/seen.pth"
done
printf '#!/opt/skvaller/bin/python\nfrom mirror.cli import main\nmain()\n' > opt/skvaller/bin/skvaller
chmod +x opt/skvaller/bin/skvaller
# Otherwise the loader would look for a shared libpython at its path on the host.
echo /opt/seen0/lib > etc/ld.so.conf.d/00-seen.conf && chroot . ldconfig
mount -t proc proc proc
# With no controllers listed, systemd creates cgroups only in the hierarchies where the machine has its own.
echo '#subsys_name hierarchy num_cgroups enabled' > etc/no-controllers && mount --bind etc/no-controllers proc/cgroups
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev
for each in null zero full random urandom tty; do touch "dev/$each" && mount --bind "/dev/$each" "dev/$each"; done
mkdir dev/pts dev/shm && ln -s /proc/self/fd dev/fd && ln -s pts/ptmx dev/ptmx
touch dev/console && mount --bind "$CONSOLE" dev/console
for each in run tmp var/lib/containerd var/lib/docker; do mkdir -p "$each" && mount -t tmpfs tmpfs "$each"; done
if [ -d /sys/fs/cgroup/systemd ]; then
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    mkdir sys/fs/cgroup/systemd && mount -t cgroup -o none,name=systemd cgroup sys/fs/cgroup/systemd
    for each in $CONTROLLERS; do
        mkdir "sys/fs/cgroup/$each" && mount -t cgroup -o "$each" cgroup "sys/fs/cgroup/$each"
    done
else
    mount -t cgroup2 cgroup2 sys/fs/cgroup
fi
rm -rf etc/systemd/system/*.wants etc/containerd etc/docker etc/skvaller var/lib/skvaller usr/local/bin/skvaller
rm -rf var/lib/kubelet usr/bin/kubelet usr/bin/nerdctl usr/local/bin/kubelet usr/local/bin/nerdctl
: > etc/machine-id
echo "$NAME" > etc/hostname && rm -f etc/resolv.conf && echo nameserver 127.0.0.1 > etc/resolv.conf
mkdir before && pivot_root . before && umount --lazy /before && rmdir /before
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=basic.target \
    --log-target=console --show-status=false
"""


class Booted:
    """A booted machine in the network namespace of `node`. Create it with `booted`."""

    def __init__(self, node: Node, process: Process) -> None:
        self.node = node
        self._process = process
        self._init = 0

    async def run(self, command: str, timeout_s: float = 120) -> str:
        """Run a shell command on the machine, and return its stdout and stderr. Raises `CommandError`."""
        enter = ("nsenter", f"--target={self._init}", "--mount", "--pid", "--uts", "--ipc", "--net", "--cgroup")
        shell = ("env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "sh", "-c", f"exec 2>&1; {command}")
        return await run(*enter, "--root", "--wd", "--", *shell, timeout_s=timeout_s)

    def path(self, path: str) -> Path:
        """Return the host's path to a file of the machine."""
        return Path(f"/proc/{self._init}/root{path}")

    async def wait(self) -> None:
        """Wait until systemd reports that the machine is running."""
        async with asyncio.timeout(BOOT_TIMEOUT_S):
            while not self._init:
                assert self._process.running, self._process.log()
                for child in Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split():
                    if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                        self._init = int(child)
                await asyncio.sleep(0.05)
            while "running" not in await self.run("systemctl is-system-running || true"):
                await asyncio.sleep(0.1)


@asynccontextmanager
async def booted(node: Node, docker: Path | None = None) -> AsyncIterator[Booted]:
    """Boot a machine in the network namespace of a node without containerd. The node then uses the machine's
    containerd.

    `docker` is a directory to mount at /opt/docker (see `tests.lab.docker`).
    """
    require("systemctl", "unshare", root=True)
    directory, console = node.directory / "booted", node.directory / "console.log"
    directory.mkdir()
    console.touch()
    packages = [Path(each) for each in sys.path if Path(each).name == "site-packages"]
    mounted = [Path(sys.base_prefix), ROOT, *packages]
    controllers = [each for each in DOCKER_CONTROLLERS if docker and (CGROUPS / each).is_dir()]
    environment = {
        "DOCKER": str(docker or ""),
        "CONTROLLERS": " ".join(controllers),
        "NAME": node.name,
        "PLACE": str(directory),
        "CONSOLE": str(console),
        "SEEN": " ".join(map(str, mounted)),
        "PYTHON": "python{}.{}".format(*sys.version_info),
    }
    groups = _make_groups(node.namespace, controllers)
    kinds = ("--mount", "--pid", "--cgroup", "--uts", "--ipc", "--fork", "--kill-child", "--propagation=private")
    enter = "".join(f"echo $$ > {group}/cgroup.procs && " for group in groups)
    script = f'{enter}exec unshare {" ".join(kinds)} sh -c "$SCRIPT"'
    process = node.process("machine", ["sh", "-c", script], environment | {"SCRIPT": SCRIPT})
    try:
        await process.start()
        machine = Booted(node, process)
        await machine.wait()
        node.socket = machine.path("/run/containerd/containerd.sock")
        yield machine
        assert_no_restart(await machine.run("journalctl --unit=skvaller --output=cat || true"))
    finally:
        await process.kill()
        await asyncio.gather(*map(_remove, groups))


def _make_groups(name: str, controllers: list[str]) -> list[Path]:
    """Create the machine's cgroup in each hierarchy that systemd uses, and in those of `controllers`."""
    first = [CGROUPS / each for each in ("systemd", "unified", *controllers) if (CGROUPS / each).is_dir()] or [CGROUPS]
    for each in first:
        (each / name).mkdir(exist_ok=True)
    return [each / name for each in first]


async def _remove(group: Path) -> None:
    """Remove a cgroup and its children, once the kernel has ended their processes."""
    async with asyncio.timeout(BOOT_TIMEOUT_S):
        while group.exists():
            for directory, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    Path(directory).rmdir()
            await asyncio.sleep(0.05)
