"""Runs real registries, each on a machine of the lab and behind nginx with TLS.

A server's name is its machine's address, so no name is looked up and none can lead outside the lab.
"""

import asyncio
import json
import os
import shutil
import signal
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import trustme

from tests.lab import Image, require
from tests.lab.cache import FetchError
from tests.lab.images import HERE, build, build_attested
from tests.lab.process import run
from tests.lab.requirements import skip_or_fail
from tests.real_registries import programs
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.lab import Lab, Node, Process

PORT = 8080
START_TIMEOUT_S = 180.0
LAYER_BYTES = 100_000
PASSWORD = "correct horse"
PASSWORD_BCRYPT = "$2b$04$A2ySOcrBRhXWPqG36eS66e4zV0Kb0JrDzA.oTItLfziLetn4j4xc."


class Request(NamedTuple):
    client: str
    method: str
    path: str
    status: str
    seconds: str


class Authority:
    """The CA of a lab, which all its machines trust."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.ca, self.file = lab, trustme.CA(), lab.directory / "ca.pem"
        self.ca.cert_pem.write_to_path(self.file)

    async def add_machine(self) -> Node:
        [machine] = await self.lab.add_machines(1)
        machine.environment |= {"SSL_CERT_FILE": str(self.file), "CURL_CA_BUNDLE": str(self.file)}
        return machine


class Server:
    """A registry that consists of named parts. Each part can be stopped or frozen while nginx keeps running."""

    push_login: tuple[str, str] | None = None

    def __init__(self, machine: Node, authority: Authority) -> None:
        self.machine, self.authority = machine, authority
        self.name, self.url = machine.address, f"https://{machine.address}"
        self.directory = machine.directory
        self.volume = self.directory / "volume"
        self._parts: dict[str, tuple[Process, int]] = {}
        self._builds = 0

    @classmethod
    async def add(cls, authority: Authority, *arguments):
        """Start the server on a new machine."""
        require("iptables", "nginx", "ss")
        self = cls(await authority.add_machine(), authority)
        await self._start(*arguments)
        return self

    async def _start(self, *arguments) -> None:
        raise NotImplementedError

    async def publish(self, repository_and_tag: str, *, index: bool, layer_bytes: int = LAYER_BYTES) -> Image:
        """Push a new build. With `index` it has the form that buildx pushes: two platforms and their attestations."""
        self._builds += 1
        name, tag = f"{self.name}/{repository_and_tag}", f"build-{self._builds}"
        layout = self.directory / tag
        arguments = layout, tag, f"{name} {tag}", [layer_bytes]
        root = build_attested(*arguments) if index else build(*arguments, [HERE])
        login = [f"--dest-creds={':'.join(self.push_login)}"] if self.push_login else []
        await run(
            *("skopeo", "--insecure-policy", "copy", "--quiet", "--all", "--preserve-digests", *login),
            *(f"oci:{layout}:{tag}", f"docker://{name}"),
            environment=self.machine.environment,
        )
        return Image(name, root, layout)

    def requests(self) -> list[Request]:
        """All requests that have ended."""
        return [Request(*line.split()) for line in (self.directory / "requests").read_text().splitlines()]

    @asynccontextmanager
    async def stopped(self, part: str):
        await self._stop_part(part)
        try:
            yield
        finally:
            await self._start_part(part)

    @asynccontextmanager
    async def frozen(self, part: str):
        """Let a part hang. Its sockets stay open."""
        process, _ = self._parts[part]
        process.pause()
        children = await run("ps", "--no-headers", "-o", "pid", "-p", str(process.pid), "--ppid", str(process.pid))
        _signal_all(children, signal.SIGSTOP)
        try:
            yield
        finally:
            _signal_all(children, signal.SIGCONT)

    @asynccontextmanager
    async def without_volume(self):
        """Replace the stored objects with an empty directory."""
        away = self.volume.rename(self.directory / "away")
        self.volume.mkdir()
        try:
            yield
        finally:
            shutil.rmtree(self.volume)
            away.rename(self.volume)

    async def _add_part(self, part: str, port: int, *command: str | Path, **environment: str) -> None:
        self._parts[part] = self.machine.process(part, command, environment), port
        await self._start_part(part)

    async def _start_part(self, part: str) -> None:
        process, port = self._parts[part]

        async def listens() -> str:
            assert process.running, f"{part} ended: {process.log()[-3000:]}"
            await asyncio.sleep(0.2)
            return await self.machine.run("ss", "-Hltn", f"sport = :{port}")

        await process.start()
        await until(listens, START_TIMEOUT_S)

    async def _stop_part(self, part: str) -> None:
        await self._parts[part][0].stop()

    async def _add_distribution(self, part: str, port: int, program: str | Path, **settings) -> None:
        storage = {"filesystem": {"rootdirectory": str(self.volume)}, "delete": {"enabled": True}}
        log = {"level": "warn", "accesslog": {"disabled": True}}
        settings |= {"version": "0.1", "log": log, "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}}
        (file := self.directory / f"{part}.yml").write_text(json.dumps(settings))
        await self._add_part(part, port, program, "serve", file, OTEL_TRACES_EXPORTER="none")

    async def _add_nginx(self, directives: str = "", servers: str = "") -> None:
        here, kinds = self.directory, ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        self.authority.ca.issue_cert(self.name).private_key_and_cert_chain_pem.write_to_path(here / "tls.pem")
        (here / "nginx.conf").write_text(f"""
            daemon off; master_process off; pid {here}/nginx.pid; error_log stderr; events {{}}
            http {{
                {" ".join(f"{kind}_temp_path {here}/{kind};" for kind in kinds)}
                log_format short '$remote_addr $request_method $uri $status $request_time'; access_log off;
                server {{
                    listen 443 ssl; ssl_certificate {here}/tls.pem; ssl_certificate_key {here}/tls.pem;
                    access_log {here}/requests short; client_max_body_size 0;
                    location / {{
                        proxy_pass http://127.0.0.1:{PORT}; proxy_http_version 1.1; proxy_read_timeout 900;
                        proxy_set_header Host $http_host; proxy_set_header X-Forwarded-Proto https;
                        proxy_request_buffering off; proxy_max_temp_file_size 0; {directives}
                    }}
                }}
                {servers}
            }}
        """)
        await self._add_part("nginx", 443, "nginx", "-e", "stderr", "-c", here / "nginx.conf")


class Origin(Server):
    """The registry behind a cache. Its one part is `registry`, and it can limit the rate of each response."""

    async def _start(self, bytes_per_s: int = 0) -> None:
        await self._add_distribution("registry", PORT, "docker-registry")
        await self._add_nginx(f"limit_rate {bytes_per_s};")

    async def admit_only(self, *servers: Server, drop: bool = False) -> None:
        """Put up a firewall that resets or drops all other connections, except those of the test itself."""
        chain, target = ("INPUT", "-i", "eth0", "-p", "tcp"), "DROP" if drop else "REJECT --reject-with tcp-reset"
        await self.machine.run("iptables", "--wait", "-F", "INPUT")
        for address in (self.authority.lab.gateway, *(each.name for each in servers)):
            await self.machine.run("iptables", "--wait", "-A", *chain, "-s", address, "-j", "ACCEPT")
        await self.machine.run("iptables", "--wait", "-A", *chain, "-j", *target.split())


class Distribution(Server):
    """Distribution as a pull-through cache. Its one part is `cache`."""

    title = "Distribution"
    program = staticmethod(programs.distribution)

    async def _start(self, origin: Origin) -> None:
        await self._add_distribution("cache", PORT, found(self.program), proxy={"remoteurl": origin.url})
        await self._add_nginx()


class OldDistribution(Distribution):
    """A version that hangs as long as its registry does, and answers 404 for what it can neither find nor fetch."""

    title = "Distribution 3.0"
    program = staticmethod(programs.old_distribution)


class Zot(Server):
    """zot as a cache, which copies a whole image before it answers for its tag. Its one part is `cache`."""

    title = "zot"
    login: tuple[str, str] | None = None

    async def empty(self) -> None:
        """Restart without any image."""
        async with self.stopped("cache"):
            shutil.rmtree(self.volume)

    async def _start(self, origin: Origin) -> None:
        source = {"urls": [origin.url], "onDemand": True, "tlsVerify": True, "preserveDigest": True}
        settings = {
            "storage": {"rootDirectory": str(self.volume)},
            "http": {"address": "127.0.0.1", "port": str(PORT), "compat": ["docker2s2"]},
            "log": {"level": "warn"},
            "extensions": {"sync": {"registries": [source]}},
        }
        if self.login:
            (users := self.directory / "htpasswd").write_text(f"{self.login[0]}:{PASSWORD_BCRYPT}\n")
            settings["http"]["auth"] = {"htpasswd": {"path": str(users)}}
        (file := self.directory / "zot.json").write_text(json.dumps(settings))
        await self._add_part("cache", PORT, found(programs.zot), "serve", file)
        await self._add_nginx()


class ZotWithLogin(Zot):
    """A zot that serves only clients with its login."""

    title = "zot with a login"
    login = ("robot", PASSWORD)


def found(find: Callable[[], Path]) -> Path:
    """Return a path from `programs`. If it is missing, skip the test, or fail it on CI."""
    try:
        return find()
    except FetchError as error:
        skip_or_fail(str(error))


def _signal_all(pids: str, number: signal.Signals) -> None:
    for pid in pids.split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), number)
