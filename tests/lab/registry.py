"""Runs a real docker-registry, public or private, behind a proxy (the front) that counts the bytes it sends."""

import asyncio
import json
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

import bcrypt

from mirror.pull.policy import TAG_MOMENT_S
from tests.lab.front import Exchange, Front, TokenIssuer
from tests.lab.images import HERE, Image, build
from tests.lab.process import Process, run

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from mirror.core.oci import Digest

Scheme = Literal["basic", "bearer"]


@dataclass(frozen=True, slots=True)
class Login:
    """The credentials of a private registry, and its scheme: HTTP Basic, or Bearer tokens from a token server.

    With `public`, anonymous clients also get tokens that allow pulls, as at Docker Hub.
    """

    username: str
    password: str
    scheme: Scheme = "bearer"
    public: bool = False
    token_server: str = ""
    """The URL of a proxy through which clients get their tokens."""


class Registry:
    """A registry that listens at `url`, and that image references call `name` (`registry.test`). Created by `Lab`."""

    def __init__(self, name: str, directory: Path, host: str, port: int, login: Login | None) -> None:
        self.name = name
        self.login = login
        self.url = f"http://{host}:{port}"
        self.address = f"{host}:{port}"
        self.push_address = f"{host}:{port + 1}"
        self.storage = directory / "storage/docker/registry/v2"
        self._directory = directory
        self._backend = (host, port + 1)
        self._pushed: set[str] = set()
        issuer = None
        if login and login.scheme == "bearer":
            issuer = TokenIssuer(login.username, login.password, public=login.public)
        self.issuer = issuer
        self._front = Front(host, port, f"http://{host}:{port + 1}", issuer)
        directory.mkdir()
        configuration = directory / "config.yml"
        configuration.write_text(json.dumps(self._configuration(issuer)))
        self.process = Process(f"registry {name}", ["docker-registry", "serve", configuration], directory / "log")

    async def start(self) -> None:
        """Start the registry and wait until it listens. After a stop it has the same address and content."""
        await self.process.start()
        await self.process.listening(*self._backend)
        await self._front.start()

    async def stop(self) -> None:
        """Stop the registry, so that connections are refused. Its content is kept."""
        await self._front.stop()
        await self.process.stop()

    async def publish(
        self,
        repository_and_tag: str,
        layer_bytes: Sequence[int] = (1_000_000,),
        architectures: Sequence[str] = (HERE,),
    ) -> Image:
        """Build an image with random layers of these sizes, and push it. The front does not count the push.

        The same arguments produce the same image in every registry with this name.
        """
        layout = self._directory / "images"
        name = f"{self.name}/{repository_and_tag}"
        tag = repository_and_tag.replace("/", "-").replace(":", "-")
        root = await asyncio.to_thread(build, layout, tag, name, layer_bytes, architectures)
        await self.push(layout, tag, repository_and_tag)
        return Image(name, root, layout)

    async def push(self, layout: Path, tag: str, repository_and_tag: str, *, docker_format: bool = False) -> None:
        """Push the image `tag` of an OCI layout, byte for byte or in Docker's format. The front does not count the
        push.
        """
        credentials = [f"--dest-creds={self.login.username}:{self.login.password}"] if self.login else []
        await run(
            *("skopeo", "--insecure-policy", "copy", "--quiet", "--all"),
            "--format=v2s2" if docker_format else "--preserve-digests",
            *("--dest-tls-verify=false", *credentials),
            *(f"oci:{layout}:{tag}", f"docker://{self.push_address}/{repository_and_tag}"),
        )
        if repository_and_tag in self._pushed:
            await asyncio.sleep(TAG_MOMENT_S)  # until then, agents may share the previous answer
        self._pushed.add(repository_and_tag)

    @property
    def exchanges(self) -> list[Exchange]:
        """The exchanges since the start or the last `forget`, in the order in which they ended."""
        return list(self._front.exchanges)

    def requests_for(self, digest: Digest, method: str = "GET") -> int:
        """Return how often an object was requested by digest, with any response status."""
        return sum(
            exchange.method == method and exchange.path.endswith(f"/{digest}") for exchange in self._front.exchanges
        )

    def bytes_sent(self, digest: Digest | None = None) -> int:
        """Return how many bytes the registry sent for one object, or by default in total."""
        return sum(
            exchange.body_bytes
            for exchange in self._front.exchanges
            if digest is None or exchange.path.endswith(f"/{digest}")
        )

    def blob_file(self, digest: str) -> Path:
        """Where docker-registry stores an object."""
        algorithm, _, encoded = digest.partition(":")
        return self.storage / "blobs" / algorithm / encoded[:2] / encoded / "data"

    def blobs_at_once(self) -> int:
        """Return the highest number of simultaneous blob downloads."""
        return self._front.blobs_at_once

    @contextmanager
    def refusing(self, status: int, headers: Mapping[str, str], program: str = "", only: str = "") -> Iterator[None]:
        """Respond to all requests with this status and these headers.

        `program` limits this to clients whose name starts with it. `only` limits it to requests that match a regular
        expression, such as `GET .*/manifests/`.
        """
        self._front.refused_requests = only
        self._front.refusal = program, status, dict(headers)
        try:
            yield
        finally:
            self._front.refusal = None

    def hide(self, repository: str) -> None:
        """Make a repository private. Tokens without the login then get 404 for it, as if it did not exist."""
        assert self.issuer is not None, "only a registry with tokens hides repositories"
        self.issuer.hidden.append(repository)

    def change_password(self, password: str) -> None:
        """Accept only this password from now on. Tokens stay valid until they expire."""
        self.login = replace(self.login, password=password)
        self.issuer.credentials = (self.login.username, password)

    def be_away(self, seconds: float) -> None:
        """Delay every later response by `seconds`, to imitate a distant registry."""
        self._front.away_s = seconds

    def forget(self) -> None:
        """Reset the recorded exchanges and counters."""
        self._front.exchanges.clear()
        self._front.blobs_at_once = 0

    def _configuration(self, issuer: TokenIssuer | None) -> dict[str, object]:
        """Return docker-registry's configuration. It is written as JSON, which is valid YAML."""
        configuration: dict[str, object] = {
            "version": "0.1",
            "log": {"level": "warn", "accesslog": {"disabled": True}},
            "storage": {"filesystem": {"rootdirectory": str(self._directory / "storage")}},
            "http": {"addr": _join(self._backend), "relativeurls": True},
        }
        if issuer is not None:
            certificate = self._directory / "issuer.pem"
            certificate.write_bytes(issuer.certificate_pem)
            configuration["auth"] = {
                "token": {
                    "realm": f"{self.login.token_server or self.url}/token",
                    "service": issuer.service,
                    "issuer": issuer.issuer,
                    "rootcertbundle": str(certificate),
                }
            }
        elif self.login is not None:
            passwords = self._directory / "htpasswd"
            hashed = bcrypt.hashpw(self.login.password.encode(), bcrypt.gensalt(4)).decode()
            passwords.write_text(f"{self.login.username}:{hashed}\n")
            configuration["auth"] = {"htpasswd": {"realm": self.name, "path": str(passwords)}}
        return configuration


def _join(address: tuple[str, int]) -> str:
    return f"{address[0]}:{address[1]}"
