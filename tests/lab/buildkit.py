"""Runs a real standalone BuildKit on a machine of the lab, which plays the pod of a CI job.

    python -m tests.lab.buildkit

That builds it once from the Go module proxy, which takes minutes, and keeps it in the user's cache directory.
"""

import base64
import itertools
import json
import sys
from typing import TYPE_CHECKING, Final

from tests.lab.cache import cached, go_build
from tests.lab.process import CommandError
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from tests.lab.node import Node

MODULE: Final = "github.com/moby/buildkit"
VERSION: Final = "v0.35.1"
_WITH_HOSTS: Final = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"')


def programs() -> Path:
    """Return the directory of buildkitd and buildctl, and build them if they are not cached. Raises `FetchError`."""
    return cached(f"buildkit-{VERSION}", lambda work: go_build(work, MODULE, VERSION, "buildkitd", "buildctl"))


class Builder:
    """A builder with the `settings` of a buildkitd.toml, which trusts the certificate `trusts`.

    `logins` has a `user:password` for each host.
    """

    def __init__(self, pod: Node, settings: str, trusts: Path, logins: Mapping[str, str]) -> None:
        self._pod = pod
        self._programs = programs()
        self._directory = pod.directory
        self._hosts = pod.directory / "hosts"
        self._address = f"unix://{pod.directory}/buildkitd.sock"
        self._environment = {"SSL_CERT_FILE": str(trusts), "DOCKER_CONFIG": str(pod.directory)}
        self._numbers = itertools.count()
        self._daemon = None
        auths = {host: {"auth": base64.b64encode(login.encode()).decode()} for host, login in logins.items()}
        (pod.directory / "config.json").write_text(json.dumps({"auths": auths}))
        (pod.directory / "buildkitd.toml").write_text(settings)

    async def start(self, addresses: Mapping[str, str]) -> None:
        """Start with an empty store, as the next job would. `addresses` has the only names that resolve."""
        if self._daemon:
            await self._daemon.stop()
        self._hosts.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
        number = next(self._numbers)
        command = (
            *(*_WITH_HOSTS, self._hosts, self._programs / "buildkitd"),
            *("--config", self._directory / "buildkitd.toml", "--root", self._directory / f"buildkit-{number}"),
            *("--addr", self._address, "--otel-socket-path", self._directory / "otel.sock"),
            *("--containerd-worker=false", "--oci-worker-net=host"),
        )
        self._daemon = self._pod.process(f"buildkitd-{number}", command, self._environment)
        await self._daemon.start()
        await until(self._is_ready, 60)

    async def build(self, dockerfile: str, *flags: str) -> str:
        """Build a Dockerfile, and return the progress. Raises `CommandError`."""
        context = self._directory / f"context-{next(self._numbers)}"
        context.mkdir()
        (context / "Dockerfile").write_text(dockerfile)
        places = (f"--local=context={context}", f"--local=dockerfile={context}")
        return await self._buildctl("build", "--progress=plain", "--frontend=dockerfile.v0", *places, *flags)

    async def _is_ready(self) -> bool:
        assert self._daemon.running, self._daemon.log()
        try:
            await self._buildctl("debug", "workers")
        except CommandError:
            return False
        return True

    async def _buildctl(self, *arguments: str) -> str:
        command = (self._programs / "buildctl", "--addr", self._address, *arguments)
        with_stderr = ("sh", "-c", 'exec "$@" 2>&1', "sh")
        return await self._pod.run(*_WITH_HOSTS, self._hosts, *with_stderr, *command, environment=self._environment)


if __name__ == "__main__":
    sys.stdout.write(f"{programs()}\n")
