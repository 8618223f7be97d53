"""An OCI registry that answers from this node's store, then from other nodes, then from the upstream registry.

**The packages.** Each imports only those below it (`tests/test_architecture.py`).

    cli, commands     the command line                     app             puts an agent together
    doctor, demo      is it used? does it work?            live_settings   what changes while it runs
    page, local_api   what an agent shows of itself        runtimes        the files of containerd and podman
    seeds             how an agent finds the first other   settings        what an operator can set
    installation      a service of a plain machine         prefetch        images that are here before a pod needs them
    push              images that are pushed to the cluster itself; loaded only when that is on
    access            who gets what: rules, tags, private images
    pull              which source answers, in which order
    herd              one copy from the registry, however many nodes want it at the same moment
    registry          the OCI API in front of a source     peers           other nodes as a source
    transfers         objects in flight on this node       cluster         who is there, and who holds what
    observability     metrics and log                      stores          this node's own images
    server            a listening port                     upstream        the registries
    content           what a source is; verifying, resuming and measuring bytes
    swarm             the rules by which nodes give each other pieces
    http1, tls        what the HTTP clients share; the one function that builds TLS contexts
    oci, errors       the specification's words; what can go wrong

**The life of a pull.**

1. containerd asks `http://127.0.0.1:29990/v2/library/nginx/manifests/1.27?ns=docker.io`. `registry.middleware` refuses
   everybody who is not on this machine, and `registry.request` reads the path, query and headers into a
   `content.source.Request`.
2. `access.admission` applies the operator's rules. A tag is resolved by the registry, with the client's own
   credentials, or by what the cluster knows of it (`access.tags`). From then on everything is by digest.
3. `pull` tries this node's *store* first. A file is sent by the kernel, without being read (`server.sendfile`).
4. If the store does not have it, the gossiped index (`cluster.index`) names the *holders*, and `peers` asks the best of
   them. What nobody else reads here goes from one connection to the other, also without being read.
5. If nobody has it, one of all the nodes that want it gets it from the registry, and the others follow that one
   (`herd`). Here the bytes are a *transfer*: fetched once, and read by every client and node that wants them.
6. Small objects are verified before their first byte goes out. Large ones are verified by containerd when it commits
   them; the agent watches that, and avoids a node whose bytes were wrong (`peers.quarantine`). When a source breaks off
   or is too slow, the next one goes on at the same offset, within the same answer (`content.resuming`).
7. The store reports what is new, and `cluster.index` tells all other nodes.

When nothing helps, the answer is one that sends the runtime to the registry itself (`errors`).

**Glossary.** *Source*: whatever answers "which object is this?" and "give me its bytes". *Store*: this node's own
content. *Member*: a node of the cluster. *Peer*: a member that we talk to. *Holder*: a member that has a digest.
*Giver*: whoever gave bytes of an object. *Upstream*: the registry that an image's name begins with. *Face*: a listening
port and the app behind it (client, peer, page). *Transfer*: an object in flight on this node. *Piece*: a run of bytes
in memory, in a file or still in a connection. *Herd*: the nodes that want the same object at the same moment. *Leader*:
the one of them that fetches it. *Coordinator*: the node that decides who leads. *Digest*, *descriptor*, *reference*,
*tag*, *repository*, *registry*: as in the OCI specifications.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

import mirror.released  # noqa: F401 - import paths of earlier releases work

if TYPE_CHECKING:
    from mirror.app import run_agent
    from mirror.settings.settings import Settings, SettingsError

__all__ = ["Settings", "SettingsError", "run_agent"]
_MODULES: Final = {
    "Settings": "mirror.settings.settings",
    "SettingsError": "mirror.settings.settings",
    "run_agent": "mirror.app",
}


def __getattr__(name: str) -> object:
    """Import the API on first use, so that `skvaller --help` stays fast."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)
