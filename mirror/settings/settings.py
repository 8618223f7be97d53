"""What an operator can set: each setting once, with its meaning, its default and what it allows.

A value comes from, in this order: a flag (`--peer-port 29991`), the environment (`SKVALLER_PEER_PORT=29991`), the
file named by `--config` (TOML, `peer_port = 29991`), the default. A wrong one is refused with its name, the value and
what is allowed; nothing starts with half its settings.
"""

from __future__ import annotations

import re
import socket
from dataclasses import Field, dataclass, fields
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.error_words import in_words
from mirror.peers.headers import SLOTS
from mirror.peers.tls import TlsFiles
from mirror.settings.options import (
    ROUTER_PORT,
    Choice,
    option,
    quoted,
    read_address,
    read_copies,
    read_count,
    read_flag,
    read_images,
    read_loopback,
    read_optional_text,
    read_path,
    read_percent,
    read_port,
    read_seconds,
    read_seed,
    read_size,
    read_text,
    words,
)
from mirror.settings.plain_text import plain_text
from mirror.settings.registry_ports import RegistryPort, read_registry_ports
from mirror.settings.registry_table import (
    RegistrySettings,
    TableError,
    combine,
    read_tables,
    read_words,
    split_words,
)
from mirror.settings.spelling import question, unread_variables
from mirror.settings.toml_lines import TOML_ERRORS, line_of, parse_toml

if TYPE_CHECKING:
    from collections.abc import Mapping

ENVIRONMENT_PREFIX: Final = "SKVALLER_"
CONFIG_VARIABLE: Final = "SKVALLER_CONFIG"
"""Names the file, as `--config` does."""
AUTO: Final = "auto"
STORES: Final = (AUTO, "oci-layout", "containerd")
VERIFY: Final = ("runtime", "always")
LEASE_SEED: Final = "lease:"
PAGE_SEEDS: Final = ("http://", "https://")
_SERVICE_PORT: Final = re.compile(r"(?:tcp|udp|sctp)://")
_UNQUOTED: Final = re.compile(r"^[ \t]*\[registries\.([^\]\"'\s]*[:*?][^\]\"'\s]*)\]", re.MULTILINE)
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("human", "json")


class SettingsError(Exception):
    """A setting that cannot be used; says which, its value, where it came from and what is allowed."""


def read_addresses(text: str) -> tuple[str, ...]:
    """A list of seeds as `host:port`, separated by commas or white space. Raises ValueError saying what is allowed."""
    return tuple(map(read_seed, words(text)))


def _seeds(text: str) -> tuple[str, ...]:
    seeds = words(plain_text(text))
    for seed in seeds:
        name = seed.removeprefix(LEASE_SEED)
        if name != seed and not re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", name):
            raise ValueError("lease:NAME with the name of a Lease in this pod's namespace")
    return tuple(seed if seed.startswith((LEASE_SEED, *PAGE_SEEDS)) else read_seed(seed) for seed in seeds)


def _both_kinds(text: str) -> str:
    addresses = [read_address(each) for each in words(text)]
    if len(addresses) > 2 or len({":" in address for address in addresses}) < len(addresses):
        raise ValueError("an IPv4 or IPv6 address, or one of each with a comma between them")
    return ",".join(addresses)


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """All settings of an agent. `load` makes one from flags, environment and file."""

    name: str = option(read_text, "This node's name; unique in the cluster.", factory=socket.gethostname)
    cluster: str = option(
        read_text,
        "The cluster's name; agents of another one are refused, even with the same secret.",
        default="skvaller",
    )
    zone: str = option(read_optional_text, "Where this node is; peers in the same zone are asked first.", default="")

    client_address: str = option(
        read_loopback,
        "The loopback address on which the agent listens for this machine's runtime.",
        default="127.0.0.1",
    )
    client_port: int = option(read_port, "The port for this machine's runtime.", default=29990)
    registry_ports: tuple[RegistryPort, ...] = option(
        read_registry_ports,
        "More ports on client_address, each for one registry, for podman, skopeo and the like: NAME=PORT, such as "
        "docker.io=29996, several with commas.",
        default=(),
    )
    address: str = option(
        read_address,
        "The address on which the agent listens for other nodes. Anything but loopback needs a secret_file.",
        default="127.0.0.1",
    )
    advertise_address: str = option(
        _both_kinds,
        "The address that other nodes reach this one by. On a node with IPv4 and IPv6 it can be one of each, with a "
        "comma between them and `::` for address; others use the one that suits them. Default: the value of address.",
        default="",
    )
    peer_port: int = option(read_port, "The port from which other nodes get content.", default=29991)
    publish_port: int = option(read_port, "The port on which this node publishes gossip.", default=29992)
    router_port: int = option(
        read_port, "The port on which this node answers gossip requests; seeds name this one.", default=ROUTER_PORT
    )
    metrics_port: int = option(read_port, "The port of /metrics, on address.", default=29994)
    page_token_file: Path | None = option(
        read_path,
        "File with a token, such as `openssl rand -hex 32` makes, of mode 0600. With it the live page is also on "
        "page_port of address, for whoever has the token; without it on this machine alone.",
        default=None,
    )
    page_port: int = option(read_port, "The port of the live page for other machines.", default=29995)

    upload_slots: int = option(
        read_count,
        "How many blobs this node sends to others at the same time. Further requests are sent to other nodes, unless "
        "they have waited for long. More slots make each upload slower.",
        default=SLOTS,
    )
    pieces: bool = option(
        read_flag,
        "Whether nodes give each other pieces of a layer of 16 MB or more when more than four want it at the same "
        "time, in a zone of more than 32 nodes. The layer has to fit into half of the free spool. Without pieces this "
        "node gets each layer from one node at a time, and a roll-out in such a zone takes longer.",
        default=True,
    )
    upload_rate: int = option(
        read_size,
        "How many bytes per second this node sends to all others together; 0 means no limit. Nodes leave a source that "
        "is slower than others, so use few upload_slots with a low rate.",
        default=0,
    )

    seeds: tuple[str, ...] = option(
        _seeds,
        "Agents through which this one joins the cluster, separated by commas: host, or host:port if its "
        "router_port is not 29993, where a host name is looked up at each attempt and may have several addresses; "
        "the URL of a page that lists such; lease:NAME for the holder of a Lease in this pod's namespace.",
        default=(),
    )
    secret_file: Path | None = option(
        read_path,
        "File with the cluster secret: at least 32 random bytes, the same on every node. Whoever reads it is a member: "
        "give it mode 0600.",
        default=None,
    )
    peer_certificate: Path | None = option(
        read_path,
        "This node's certificate in PEM, with which peers speak TLS to each other. With it go peer_key and "
        "peer_authority. Changed files are used from the next connection on. The kernel can then no longer move "
        "the bytes by itself, which costs several times the CPU.",
        default=None,
    )
    peer_key: Path | None = option(read_path, "The key of peer_certificate, in PEM.", default=None)
    peer_authority: Path | None = option(
        read_path,
        "The certificates of the authority that signs those of all members, and of nobody else, in PEM.",
        default=None,
    )
    epoch_file: Path | None = option(
        read_path,
        "Small file in which the number of starts is kept; without it a restart relies on what peers remember. Beside "
        "it, FILE.keys has what the agent advertised last, so that a restarted one tells others only what changed, and "
        "FILE.met some members, which it asks while its seeds do not answer.",
        default=None,
    )

    store: str = option(
        Choice(STORES),
        "Where this node's images are: `containerd`, or `oci-layout`, a directory that keeps what passes through. "
        "auto: containerd if it runs here; but the directory if layout_dir or layout_bytes_max is set, or layout_dir "
        "has images from before.",
        default=AUTO,
    )
    layout_dir: Path = option(
        read_path, "The directory of the oci-layout store.", default=Path("/var/lib/skvaller/layout")
    )
    layout_bytes_max: int = option(
        read_size,
        "Size limit of the oci-layout store; the least recently used goes first. 0 keeps nothing.",
        default=10 * 10**9,
    )
    containerd_socket: Path = option(
        read_path, "The socket of containerd.", default=Path("/run/containerd/containerd.sock")
    )
    containerd_namespaces: tuple[str, ...] = option(
        words, "The namespaces of containerd whose images are known by tag, several with commas.", default=("k8s.io",)
    )
    containerd_content_dir: Path | None = option(
        read_path, "Where containerd's content directory is mounted. Default: containerd is asked.", default=None
    )
    containerd_pin_bytes_max: int = option(
        read_size,
        "How many bytes of layers to keep that containerd would delete after unpacking (discard_unpacked_layers), so "
        "that other nodes can get them. The oldest go first, and also when less than a fifth of the disk is free. They "
        "are held by a lease, containerd's mark for what it must not delete. 0 keeps none, and releases what was kept. "
        "After an uninstall, `ctr -n k8s.io leases rm --sync skvaller` releases everything.",
        default=0,
    )

    commands_need_secret: bool = option(
        read_flag,
        "Whether commands that concern all nodes (`skvaller mirroring --everywhere`, `skvaller invalidate`) are taken "
        "only from those who can read the cluster secret, not from every process of a machine. Set it on all nodes.",
        default=False,
    )
    mirroring: bool = option(
        read_flag,
        "false makes the agent answer 404 to every pull, so that the runtime goes to the registry.",
        default=True,
    )
    registries: Mapping[str, RegistrySettings] = option(
        read_words,
        "Registries that are not at https://<name>, and the rules for registries: NAME=URL or NAME=URL,KEY=VALUE "
        '(ca_file, authorize, ...), several with spaces. In the file: tables [registries."NAME"]; '
        "`skvaller schema` says what can stand there.",
        factory=dict,
    )
    registries_dir: Path = option(
        read_path,
        "containerd's config_path: a directory, or several with colons between them. The hosts that its hosts.toml "
        "files name beside the mirror (caches, certificates) "
        "are asked by the agent as well, for registries that `registries` says no place of.",
        default=Path("/etc/containerd/certs.d:/etc/docker/certs.d"),
    )

    prefetch_images: tuple[str, ...] = option(
        read_images,
        "Images that this node fetches before a pod needs them, such as docker.io/library/nginx:1.27; at most 100, "
        "with commas. It looks every 10 minutes whether they are there.",
        default=(),
    )
    prefetch_disk_percent_max: int = option(
        read_percent,
        "How full the disk with the images may get by prefetching, in percent. Stay well below 85, where a kubelet "
        "begins to delete images.",
        default=75,
    )
    prefetch_auth_file: Path | None = option(
        read_path,
        "A Docker config.json with the credentials for prefetch_images and `skvaller prefetch`. Without it only images "
        "that the registry gives to anyone are fetched. Every pod of the node may use a private image that was fetched "
        "this way.",
        default=None,
    )

    prefetch_join_percent: int = option(
        read_percent,
        "A new node fetches the images that so many percent of the other nodes of its zone and architecture use, the "
        "most used first. 0 switches that off; 80 is a good value. A lower one fetches more.",
        default=0,
    )
    prefetch_join_timeout_s: float = option(
        read_seconds,
        "After so many seconds a new node is ready for pods (`skvaller untaint --prefetched`), whatever is missing of "
        "these images.",
        default=300.0,
    )
    prefetch_copies: int = option(
        read_copies,
        "On how many nodes each image that is in use should be, at least. What is on fewer is fetched by others, in "
        "other zones first. 0 leaves it to the pods.",
        default=0,
    )

    spool_dir: Path = option(
        read_path,
        "The directory for layers on their way, in files without a name. It is made if it is not there. Do not use a "
        "tmpfs: that is memory.",
        default=Path("/tmp"),  # noqa: S108 - files there are made without a name
    )
    spool_bytes_max: int = option(
        read_size,
        "How many bytes spool_dir may take. A layer larger than half of that is shared only by nodes that pull it "
        "together. When it is full, layers are passed on without sharing them.",
        default=4 * 10**9,
    )
    verify: str = option(
        Choice(VERIFY),
        "runtime: objects above 8 MB are verified by the runtime, and only the doubtful ones here as well. "
        "always: all are hashed here, and nobody gets the end of one that is wrong; that costs 0.6 CPU-seconds per GB, "
        "and what cannot be hashed now is refused: where spool_bytes_max is reached, or to who begins far beyond what "
        "has come. containerd then goes to the registry, and a pull of podman's fails.",
        default="runtime",
    )

    grace_s: float = option(
        read_seconds, "How long running transfers may take to end after SIGTERM, in seconds.", default=20.0
    )
    log_format: str = option(
        Choice(LOG_FORMATS), "How the log is written: human, or json with one object a line.", default="human"
    )
    log_level: str = option(Choice(LOG_LEVELS), "How much is logged: debug, info, warning or error.", default="info")

    def __post_init__(self) -> None:
        ports = [self.client_port, self.peer_port, self.publish_port, self.router_port, self.metrics_port]
        if self.page_token_file is not None:
            ports.append(self.page_port)
        ports += [each.port for each in self.registry_ports]
        if len(set(ports)) != len(ports):
            raise SettingsError(f"the ports must differ from each other, but are {ports}")
        if self.secret_file is None and not ip_address(self.address).is_loopback:
            raise SettingsError(
                f"address: {self.address!r} is not allowed without a secret_file: "
                "make one with `(umask 077; openssl rand -base64 32 > FILE)` and give it to every node"
            )
        if self.commands_need_secret and self.secret_file is None:
            raise SettingsError("commands_need_secret takes a secret_file")
        tls = [self.peer_certificate, self.peer_key, self.peer_authority]
        if any(tls) and not all(tls):
            raise SettingsError("peer_certificate, peer_key and peer_authority go together: set all three, or none")
        if not self.advertise_address:
            object.__setattr__(self, "advertise_address", self.address)
        if any(ip_address(address).is_unspecified for address in self.advertise_address.split(",")):
            raise SettingsError(
                f"advertise_address: {self.advertise_address!r} reaches no node; give the address of this one"
            )

    @property
    def peer_tls(self) -> TlsFiles | None:
        """What peers speak TLS with, if they do."""
        if self.peer_certificate is None or self.peer_key is None or self.peer_authority is None:
            return None
        return TlsFiles(self.peer_certificate, self.peer_key, self.peer_authority)

    @property
    def first_address(self) -> str:
        """Where other nodes reach this one."""
        return self.advertise_address.partition(",")[0]

    @property
    def other_address(self) -> str:
        """Where nodes reach it that cannot use the first one, if there is another."""
        return self.advertise_address.partition(",")[2]

    @property
    def own_seed(self) -> str:
        """What others would set as a seed to join through this agent."""
        host = f"[{self.first_address}]" if ":" in self.first_address else self.first_address
        return f"{host}:{self.router_port}"


def unread(environment: Mapping[str, str]) -> list[str]:
    """Remarks on variables that look like settings and are none."""
    return unread_variables(environment, {CONFIG_VARIABLE, *(_variable(setting.name) for setting in fields(Settings))})


def load(
    flags: Mapping[str, str], environment: Mapping[str, str], file: Path | None, content: str | None = None
) -> Settings:
    """Make the settings; `flags` has the texts of those given, by name. Raises `SettingsError`.

    `content` is what the file is about to have, if that is not there yet.
    """
    tables, texts = _read_file(file, content) if file is not None else ({}, {})
    known = {setting.name: setting for setting in fields(Settings)}
    for name, setting in known.items():
        variable = _variable(name)
        given = {f"environment variable {variable}": read_variable(environment, variable)}
        given[f"flag --{name.replace('_', '-')}"] = flags.get(name)
        for where, text in given.items():
            if text is not None and name == "registries":
                _parse(setting, text, where)
                tables = combine(tables, split_words(text))
            elif text is not None:
                texts[name] = text, where
    values = {name: _parse(known[name], text, where) for name, (text, where) in texts.items()}
    return Settings(registries=read_tables(tables), **values)


def _variable(name: str) -> str:
    return ENVIRONMENT_PREFIX + name.upper()


def read_variable(environment: Mapping[str, str], name: str) -> str | None:
    """The text of a variable, without the line ends that some files of variables leave in it.

    None when it is empty, as templates leave it, or is the port of a Service, for which Kubernetes makes variables.
    """
    text = environment.get(name, "").strip("\t\r\n")
    return None if not text or _SERVICE_PORT.match(text) else text


def _parse(setting: Field[Any], text: str, where: str) -> Any:
    try:
        return setting.metadata["parse"](text)
    except ValueError as error:
        raise SettingsError(f"{where}: {quoted(text)} is not allowed; it takes {error}") from error


def _read_file(file: Path, content: str | None) -> tuple[Mapping[str, Mapping[str, Any]], dict[str, tuple[str, str]]]:
    """The tables of registries, which are right, and the texts of all other settings in a file, each with its place."""
    try:
        text = file.read_text(encoding="utf-8-sig") if content is None else content
    except (OSError, UnicodeError) as error:
        raise SettingsError(f"{file}: {in_words(error, with_file=False)}") from error
    try:
        document = parse_toml(text)
    except TOML_ERRORS as error:
        raise SettingsError(f"{file}: {error}{_missing_quotes(text)}") from error
    tables: Mapping[str, Mapping[str, Any]] = {}
    texts = {}
    known = {setting.name for setting in fields(Settings)}
    for name, value in document.items():
        where = _place(file, text, (name,))
        if name not in known:
            raise SettingsError(f"{where} is no setting{question(name, known)}; there are {', '.join(sorted(known))}")
        if name == "registries":
            try:
                read_tables(value)
            except TableError as error:
                if len(error.keys) == 2 and error.keys[1] in known:
                    raise SettingsError(
                        f"{_place(file, text, (name, *error.keys))} is not a rule for a registry: "
                        f"move {error.keys[1]} above the first [table] of the file"
                    ) from error
                raise SettingsError(f"{_place(file, text, (name, *error.keys))} takes {error}") from error
            tables = value
        elif isinstance(value, list):
            texts[name] = ",".join(str(part) for part in value), where
        else:
            texts[name] = str(value), where
    return tables, texts


def _missing_quotes(text: str) -> str:
    """What to write where the name of a registry is no key without quotation marks."""
    name = _UNQUOTED.search(text)
    return f'; a registry with a colon or a star stands in quotation marks: [registries."{name[1]}"]' if name else ""


def _place(file: Path, text: str, keys: tuple[str, ...]) -> str:
    """The place of a key in a file, in words."""
    line = line_of(text, keys)
    dotted = ".".join(key if key.isidentifier() else f'"{key}"' for key in keys)
    return f"{file}, line {line}: {dotted}" if line else f"{file}: {dotted}"
