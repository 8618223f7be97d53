"""Runs a real Harbor, whose parts are `core`, `database`, `redis` and `storage`.

It has no portal. Its job service and its scanner are fixed answers of nginx, so a job or a scan starts and never ends.
"""

import asyncio
import json
import os
import secrets
import shutil
import signal
import ssl
from base64 import b64encode
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import aiohttp

from mirror.core.oci import OCI_MANIFEST
from tests.lab import require
from tests.lab.process import run
from tests.real_registries import programs
from tests.real_registries.servers import PORT, START_TIMEOUT_S, Origin, Server, found
from tests.waiting import until

if TYPE_CHECKING:
    from mirror.core.oci import Digest

DATABASE_PORT, REDIS_PORT, STORAGE_PORT, JOBS_PORT, SCANNER_PORT = 5432, 6379, 5001, 5002, 5003
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=KILL")

ADMIN, JOBS_SECRET = ("admin", "Harbor12345"), "jobs"
FOR_USERS = ("configurations", "robots")

JOB = json.dumps({"job": {"id": "1", "status": "Scheduled"}})
SCANNER = json.dumps(
    {
        "scanner": {"name": "scanner", "vendor": "test", "version": "1"},
        "capabilities": [
            {
                "type": "vulnerability",
                "consumes_mime_types": [OCI_MANIFEST, "application/vnd.docker.distribution.manifest.v2+json"],
                "produces_mime_types": ["application/vnd.security.vulnerability.report; version=1.1"],
            }
        ],
    }
)
STAND_INS = f"""
    server {{ listen 127.0.0.1:{JOBS_PORT}; if ($request_method = POST) {{ return 202 '{JOB}'; }} return 200 '{JOB}'; }}
    server {{ listen 127.0.0.1:{SCANNER_PORT}; return 200 '{SCANNER}'; }}
"""


class Harbor(Server):
    """Harbor with an `Origin` for its proxy projects. `robot` is a login that may pull from every project."""

    title = "Harbor"

    async def _start(self, origin: Origin) -> None:
        require("openssl", "redis-server")
        built, postgres, data = found(programs.harbor), found(programs.postgres), self.directory / "database"
        data.mkdir()
        shutil.chown(data, "postgres")
        await run(*AS_POSTGRES, postgres / "initdb", "--no-sync", "--auth=trust", "--encoding=UTF8", data)
        settings = ("--fsync=off", "--dynamic_shared_memory_type=mmap", f"--unix_socket_directories={data}")
        await asyncio.gather(
            self._add_part("database", DATABASE_PORT, *AS_POSTGRES, postgres / "postgres", "-D", data, *settings),
            self._add_part("redis", REDIS_PORT, "redis-server", "--bind", "127.0.0.1", "--save", ""),
            self._add_distribution("storage", STORAGE_PORT, "docker-registry"),
            self._add_nginx(servers=STAND_INS),
        )
        environment = await self._configure() | {"POSTGRES_MIGRATION_SCRIPTS_PATH": str(built / "migrations")}
        await self._add_part("core", PORT, "env", f"--chdir={self.directory}", built / "harbor-core", **environment)
        await self.api("POST", "registries", {"name": "origin", "type": "docker-registry", "url": origin.url})
        self.robot, self._robot_path = await self._add_robot("pods", "pull")
        self.push_login, _ = await self._add_robot("builds", "pull", "push")

    async def close(self) -> None:
        """Stop PostgreSQL in order. If it were killed, it would leave shared memory behind."""
        await self._stop_part("database")

    async def api(self, method: str, path: str, document: object = None, *, missing_ok: bool = False) -> Any:
        """Call Harbor's API, and return the JSON.

        Harbor takes a second of CPU to check a user's password, so only the calls that need a user send one.
        """
        login = f"Basic {b64encode(':'.join(ADMIN).encode()).decode()}"
        headers = {"Authorization": login if path.startswith(FOR_USERS) else f"Harbor-Secret {JOBS_SECRET}"}
        options = {"json": document, "headers": headers, "ssl": ssl.create_default_context(cafile=self.authority.file)}
        url = f"{self.url}/api/v2.0/{path}"
        async with aiohttp.ClientSession() as session, session.request(method, url, **options) as answer:
            text = await answer.text()
        assert answer.ok or missing_ok, f"{method} {path}: {answer.status} {text}"
        return json.loads(text or "null") if answer.ok else None

    async def add_project(self, name: str, *, public: bool, proxy: bool = False) -> None:
        project = {"project_name": name, "metadata": {"public": json.dumps(public)}}
        await self.api("POST", "projects", project | ({"registry_id": 1} if proxy else {}))

    async def add_team(self, project: str) -> tuple[str, str]:
        """Return the login of a new robot that may pull only from one project."""
        login, _ = await self._add_robot(project, "pull", project=project)
        return login

    async def await_stored(self, repository: str, reference: Digest | str) -> None:
        """Wait until a proxy project has stored a manifest, which it does 20 seconds or more after the first pull."""

        async def is_stored() -> object:
            await asyncio.sleep(1)
            return await self.api("GET", _artifact(repository, reference), missing_ok=True)

        await until(is_stored, START_TIMEOUT_S)

    async def recover(self) -> None:
        """Wait until the core has replaced the connections that a failure has broken."""

        async def is_well() -> bool:
            return all(await asyncio.gather(*(self.api("GET", "projects", missing_ok=True) for _ in range(4))))

        await until(is_well, START_TIMEOUT_S)

    async def scan(self, repository: str, digest: Digest) -> None:
        """Start a scan. Until it ends, a project with `prevent_vul` treats the image as a vulnerable one."""
        if not await self.api("GET", "scanners"):
            await self.api("POST", "scanners", {"name": "scanner", "url": f"http://127.0.0.1:{SCANNER_PORT}"})
            [scanner] = await self.api("GET", "scanners")
            await self.api("PATCH", f"scanners/{scanner['uuid']}", {"is_default": True})
        await self.api("POST", f"{_artifact(repository, digest)}/scan")

    @asynccontextmanager
    async def projects_with(self, switch: str, value: bool, *projects: str):
        """Change a switch in the metadata of projects, and then set it to the opposite."""

        async def change(to: bool) -> None:
            for each in projects:
                await self.api("PUT", f"projects/{each}", {"metadata": {switch: json.dumps(to), "severity": "high"}})

        await change(value)
        try:
            yield
        finally:
            await change(not value)

    def read_only(self):
        return self._switched("configurations", {}, "read_only")

    @asynccontextmanager
    async def robot_disabled(self):
        async with self._switched(self._robot_path, await self.api("GET", self._robot_path), "disable"):
            yield

    @asynccontextmanager
    async def database_closed(self):
        """PostgreSQL keeps running, but ends and refuses the core's connections."""
        psql = (found(programs.postgres) / "psql", "--host=127.0.0.1", "--username=postgres", "template1", "-c")
        sessions = "select pg_terminate_backend(pid) from pg_stat_activity where datname = 'postgres'"
        await self.machine.run(*psql, "alter database postgres allow_connections false", "-c", sessions)
        try:
            yield
        finally:
            await self.machine.run(*psql, "alter database postgres allow_connections true")

    async def _add_robot(self, name: str, *actions: str, project: str = "*") -> tuple[tuple[str, str], str]:
        """Return the login of a new robot, and its path in the API."""
        access = [{"resource": "repository", "action": each} for each in actions]
        permissions = [{"kind": "project", "namespace": project, "access": access}]
        robot = {"name": name, "level": "system", "duration": -1, "permissions": permissions}
        robot = await self.api("POST", "robots", robot)
        return (robot["name"], robot["secret"]), f"robots/{robot['id']}"

    @asynccontextmanager
    async def _switched(self, path: str, document: dict, switch: str):
        await self.api("PUT", path, document | {switch: True})
        try:
            yield
        finally:
            await self.api("PUT", path, document | {switch: False})

    async def _stop_part(self, part: str) -> None:
        process, _ = self._parts[part]
        if part == "database" and process.running:
            os.kill(process.pid, signal.SIGINT)  # after SIGTERM, PostgreSQL waits for its clients to leave
        await super()._stop_part(part)

    async def _configure(self) -> dict[str, str]:
        """Write the core's files, and return its environment. Nothing listens at port 1."""
        here, local = self.directory, "http://127.0.0.1"
        await run("openssl", "genrsa", "-traditional", "-out", here / "token.key", "2048")
        (here / "key").write_text(secrets.token_hex(8))
        (here / "app.conf").write_text(f"appname = Harbor\nrunmode = prod\n[prod]\nhttpport = {PORT}\n")
        variables = {
            "CONFIG_PATH": here / "app.conf",
            "KEY_PATH": here / "key",
            "TOKEN_PRIVATE_KEY_PATH": here / "token.key",
            "EXT_ENDPOINT": self.url,
            "PORT": PORT,
            "LOG_LEVEL": "warning",
            "_REDIS_URL_CORE": f"redis://127.0.0.1:{REDIS_PORT}/0",
            "_REDIS_URL_REG": f"redis://127.0.0.1:{REDIS_PORT}/1",
            "DATABASE_TYPE": "postgresql",
            "POSTGRESQL_HOST": "127.0.0.1",
            "POSTGRESQL_PORT": DATABASE_PORT,
            "POSTGRESQL_USERNAME": "postgres",
            "POSTGRESQL_PASSWORD": "none",
            "POSTGRESQL_DATABASE": "postgres",
            "POSTGRESQL_SSLMODE": "disable",
            "CORE_URL": f"{local}:{PORT}",
            "CORE_LOCAL_URL": f"{local}:{PORT}",
            "TOKEN_SERVICE_URL": f"{local}:{PORT}/service/token",
            "REGISTRY_URL": f"{local}:{STORAGE_PORT}",
            "JOBSERVICE_URL": f"{local}:{JOBS_PORT}",
            "PORTAL_URL": f"{local}:1",
            "REGISTRY_CONTROLLER_URL": f"{local}:1",
            "HARBOR_ADMIN_PASSWORD": ADMIN[1],
            "CORE_SECRET": "core",
            "JOBSERVICE_SECRET": JOBS_SECRET,
            "CSRF_KEY": secrets.token_hex(16),
            "WITH_TRIVY": "false",
            "REGISTRY_STORAGE_PROVIDER_NAME": "filesystem",
            "PERMITTED_REGISTRY_TYPES_FOR_PROXY_CACHE": "docker-registry",
            "REPLICATION_ADAPTER_WHITELIST": "docker-registry",
        }
        return {name: str(value) for name, value in variables.items()}


def _artifact(repository: str, reference: Digest | str) -> str:
    project, _, rest = repository.partition("/")
    return f"projects/{project}/repositories/{quote(quote(rest, safe=''))}/artifacts/{reference}"
