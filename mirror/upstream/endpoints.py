"""How upstream registries are reached: at `https://<name>`, except where it is known or set otherwise.

A registry has a list of endpoints: other mirrors that are asked before it, and then itself. They come from the
configuration file (`mirror.config.settings.registry_table`), else from the hosts.toml that led the runtime to them
before (`mirror.config.runtimes.existing_hosts`).

A protected registry says whom it lets in (`mirror.pull.authorization`), so it is never asked with credentials that
were set for it: what it lets the operator have is not for everybody.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.core.tls import tls_context

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
    from pathlib import Path

FOR_ALL: Final = "_default"
"""The name under which endpoints were taken over for every registry that has none of its own."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where an API is, and how it is spoken to.

    `url` has no slash at its end. `override_path`: it has the whole path, so no /v2 comes after it. `ca_files` are
    trusted beside the system's certificates; `client_certificates` are pairs of a certificate and a key (None: both
    are in one file). `headers` go along with each request, and may be secret.
    """

    url: str
    override_path: bool = False
    ca_files: tuple[Path, ...] = ()
    client_certificates: tuple[tuple[Path, Path | None], ...] = ()
    skip_verify: bool = False
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    resolves: bool = True
    """Whether it may be asked what a tag means."""
    gives: bool = True
    """Whether it may be asked for objects; one that is there for pushes alone may not."""
    rewrites: tuple[tuple[str, str], ...] = ()
    """Regular expressions for names of repositories, each with its replacement in Go's way (`$1`); K3s has them."""
    lets_log_in: bool = field(default=False, compare=False)
    """Whether a runtime is led to log in there: it would without the agent, since its own files name it."""
    is_proxy: bool = field(default=False, compare=False)
    """Whether it has to be told which registry is meant (`ns`), although it is asked in that one's place."""
    tls_first: bool = False
    """Whether an http URL is tried with TLS first, as containerd does for a host that has TLS settings."""
    lacks_files: bool = field(default=False, compare=False)
    """Whether its hosts.toml names a certificate that the agent cannot see."""
    takes_login: bool = field(default=True, compare=False)
    """Whether the agent may use its own login there (`mirror.upstream.cache_logins`)."""

    @staticmethod
    def read_url(text: object) -> str:
        """Check the URL of an endpoint; raises ValueError that says what is allowed."""
        allowed = "an http:// or https:// URL without query or fragment"
        try:
            parts = urlsplit(str(text))
            port = parts.port
        except ValueError:  # half an IPv6 address, or a port that is no port
            raise ValueError(allowed) from None
        if parts.scheme not in {"http", "https"} or not parts.hostname or port == 0 or parts.query or parts.fragment:
            raise ValueError(allowed)
        if parts.username is not None or parts.password is not None:
            raise ValueError("a URL without credentials: the agent holds none")
        return str(text).rstrip("/")

    def address(self, path: str) -> str:
        """The URL of what a registry has at `path` (`/v2/...`)."""
        if self.rewrites and (parts := _REPOSITORY.match(path)):
            path = f"/v2/{rewritten(parts[1], self.rewrites)}{path[parts.end(1) :]}"
        return self.url + path.removeprefix("/v2") if self.override_path else self.url.removesuffix("/v2") + path

    def with_login(self, login: str | None) -> Endpoint:
        """The same endpoint with this Authorization header, if there is one. Like all `headers`, it stays there."""
        if login is None:
            return self
        return replace(self, headers=(*self.without_credentials().headers, ("Authorization", login)))

    def without_credentials(self) -> Endpoint:
        """The same place, which is told only what a client says of itself."""
        others = tuple((name, value) for name, value in self.headers if name.lower() != "authorization")
        return replace(self, headers=others)


def rewritten(repository: str, rewrites: Iterable[tuple[str, str]]) -> str:
    """The name after the first rewrite that changes it."""
    for pattern, replacement in rewrites:

        def expand(match: re.Match[str], replacement: str = replacement) -> str:
            groups = {str(number): group for number, group in enumerate((match[0], *match.groups()))}
            groups |= match.groupdict()
            return _GROUP.sub(
                lambda name: "$" if name[0] == "$$" else groups.get(name[1] or name[2]) or "", replacement
            )

        if (new := re.sub(pattern, expand, repository)) != repository:
            return new
    return repository


_REPOSITORY = re.compile(r"/v2/(.+)/(?:manifests|blobs|tags|referrers)/")
_GROUP = re.compile(r"\$(?:\{(\w+)\}|(\$|\w+))")


@dataclass(frozen=True, slots=True)
class ExistingHosts:
    """What was taken over: mirrors, and the registry itself where its name does not say where it is.

    Without a `url`, `itself` is where the name says, and only how it is spoken to was set. With `replaces_registry` the
    last mirror is asked in the registry's place, with the client's credentials, and the registry is not.
    """

    mirrors: tuple[Endpoint, ...] = ()
    itself: Endpoint | None = None
    replaces_registry: bool = False


@dataclass(frozen=True, slots=True)
class RuntimeTls:
    """Whether the runtime may have TLS settings for a registry, and whether the agent is known to use the same."""

    is_custom: bool = True
    is_shared: bool = False


KNOWN: Final[Mapping[str, Endpoint]] = {"docker.io": Endpoint("https://registry-1.docker.io")}
"""Registries whose API lives under another name than theirs."""


def usual_endpoint(name: str) -> Endpoint:
    """Where a registry is of which nothing is set."""
    return KNOWN.get(name) or Endpoint(f"https://{name}")


def _host(endpoint: Endpoint) -> str:
    return read_host(endpoint.url)


def read_host(url: str) -> str:
    """A URL's host as an image name has it: in lower case, and with its port unless that is the default."""
    parts = urlsplit(url)
    return parts.netloc.lower().removesuffix(":443" if parts.scheme == "https" else ":80")


class Registries:
    """Every registry by its name. `configured` comes before what was `taken` over."""

    def __init__(
        self, configured: Mapping[str, tuple[Endpoint, ...]], taken: Mapping[str, ExistingHosts] | None = None
    ) -> None:
        self._contexts: dict[Hashable, tuple[ssl.SSLContext, ...]] = {}
        self.replace(configured, taken or {})

    def replace(
        self,
        configured: Mapping[str, tuple[Endpoint, ...]],
        taken: Mapping[str, ExistingHosts],
        is_protected: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Set all anew. Requests under way end as they began; certificates are read again."""
        self._configured = configured
        self._taken = taken
        self._is_protected = is_protected
        self._contexts.clear()

    def endpoints(self, name: str) -> tuple[Endpoint, ...]:
        """Where to ask for a registry, in this order; the last one is the registry itself."""
        if configured := self._configured.get(name):
            return configured
        taken = self._taken.get(name) or self._taken.get(FOR_ALL, ExistingHosts())
        mirrors, itself = taken.mirrors, taken.itself or usual_endpoint(name)
        if taken.replaces_registry:
            mirrors, itself = taken.mirrors[:-1], taken.mirrors[-1]
        if not itself.url:
            itself = replace(itself, url=usual_endpoint(name).url)
        if itself.url != usual_endpoint(name).url:
            usual = {name, urlsplit(usual_endpoint(name).url).netloc}
            itself = replace(itself, is_proxy=urlsplit(itself.url).netloc.lower() not in usual)
        if (itself.headers or mirrors) and self._is_protected(name):
            itself = itself.without_credentials()
            mirrors = tuple(replace(mirror, lets_log_in=False) for mirror in mirrors)  # its clients log in there alone
        return (*mirrors, itself)

    def is_runtimes(self, name: str, mirror: Endpoint) -> bool:
        """Whether the runtime asks this mirror of an open registry too, also if a rule replaces the runtime's files."""
        taken = self._taken.get(name) or self._taken.get(FOR_ALL, ExistingHosts())
        return not self._is_protected(name) and _host(mirror) in {_host(each) for each in taken.mirrors}

    def is_cache(self, name: str, endpoint: Endpoint) -> bool:
        """Whether an endpoint is on another host than the registry, and neither of the two is protected."""
        host = _host(endpoint)
        is_other = host not in {name, _host(usual_endpoint(name))}
        return is_other and not (self._is_protected(name) or self._is_protected(host))

    def runtime_tls(self, name: str) -> RuntimeTls:
        """What the registry's hosts.toml says. Nothing is known if the agent does not use such a file."""
        itself = self.endpoints(name)[-1]
        if self._configured.get(name) or itself.lacks_files or self._taken.keys().isdisjoint({name, FOR_ALL}):
            return RuntimeTls()
        is_custom = itself.ca_files or itself.client_certificates or itself.skip_verify or itself.tls_first
        return RuntimeTls(bool(is_custom), is_shared=True)

    @property
    def configured_urls(self) -> tuple[str, ...]:
        """Where the operator wants us to go, whatever address that is."""
        return tuple(endpoint.url for endpoint in self._all() if endpoint.url)

    @property
    def credentials(self) -> Mapping[str, list[str]]:
        """What an operator configured that may let this node in: names of headers and certificates, by registry."""
        found: dict[str, list[str]] = {}
        existing = {name: (*each.mirrors, *filter(None, [each.itself])) for name, each in self._taken.items()}
        for name, endpoints in {**existing, **self._configured}.items():
            names = [header for endpoint in endpoints for header, _ in endpoint.headers]
            names += [f"the certificate {pair[0]}" for endpoint in endpoints for pair in endpoint.client_certificates]
            if names:
                found["*" if name == FOR_ALL else name] = list(dict.fromkeys(names))
        return found

    @property
    def files(self) -> list[Path]:
        """The certificates and keys in use."""
        files: list[Path] = []
        for endpoint in self._all():
            files += endpoint.ca_files
            files += [file for pair in endpoint.client_certificates for file in pair if file]
        return files

    def token_server(self, name: str, url: str) -> Endpoint:
        """A token server that a registry or one of its mirrors names, with the TLS settings of that endpoint."""
        *mirrors, itself = self.endpoints(name)
        host = urlsplit(url).netloc.lower()
        named_by = next((each for each in (itself, *mirrors) if urlsplit(each.url).netloc.lower() == host), itself)
        return Endpoint(
            url,
            ca_files=named_by.ca_files,
            client_certificates=named_by.client_certificates,
            skip_verify=named_by.skip_verify,
        )

    def contexts(self, endpoint: Endpoint) -> tuple[ssl.SSLContext | bool, ...]:
        """An endpoint's TLS settings (`connecting.Route`), one for each client certificate. Raises `OSError`."""
        ca_files, certificates, skip_verify = key = (
            endpoint.ca_files,
            endpoint.client_certificates,
            endpoint.skip_verify,
        )
        if not (ca_files or certificates):
            return (not skip_verify,)
        if key not in self._contexts:
            self._contexts[key] = tuple(
                tls_context(ca_files=ca_files, system_cas=True, certificate=certificate, skip_verify=skip_verify)
                for certificate in certificates or (None,)
            )
        return self._contexts[key]

    def context(self, endpoint: Endpoint) -> ssl.SSLContext | bool:
        """The first of `contexts`."""
        return self.contexts(endpoint)[0]

    def _all(self) -> Iterator[Endpoint]:
        for endpoints in self._configured.values():
            yield from endpoints
        for taken in self._taken.values():
            yield from taken.mirrors
            if taken.itself:
                yield taken.itself
