"""Collects and checks the doctor's facts about Docker: whether it pulls through the mirror, and shares its images.

The proof is a *test pull* of an image with a random name. The image does not exist; the check is only whether Docker's
request reaches the agent.

Normally the name is at a registry that does not exist either. But Docker would not use the mirror for that registry if
it reads no hosts.toml files, or if it treats a whole network as insecure. In those two cases the name is in Docker
Hub's `library/` namespace, where users cannot publish images.
"""

import asyncio
import secrets
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.client import AgentError, ask_agent
from mirror.admin.doctor.facts import PROBE_REGISTRY, DockerFacts
from mirror.admin.doctor.findings import Finding, Level
from mirror.config.installation.detection import inspect_machine
from mirror.config.runtimes import docker
from mirror.config.runtimes.atomic_files import Action, FileTextError, read, rehearsal
from mirror.config.runtimes.docker_engine import HOSTS_TOML_SINCE, SOCKET, Docker
from mirror.config.runtimes.hosts_toml import certificate_of, has_referrers, with_tls
from mirror.config.settings.store_choice import CONTAINERD
from mirror.core.oci import DOCKER_HUB

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mirror.admin.doctor.facts import NodeFacts
    from mirror.config.installation.detection import Machine
    from mirror.config.runtimes.atomic_files import Change
    from mirror.config.runtimes.docker_engine import Engine

    Agent = Mapping[str, Any]

PROBE_S_MAX: Final = 20.0
"""The maximum time to wait for the test pull to reach the agent."""
PROBE_S_STEP: Final = 0.2
"""The interval at which the agent is asked whether the test pull has reached it."""
INSTALL_AGAIN: Final = "Run `skvaller install --reload-docker`."


def is_docker_host(node: NodeFacts) -> bool:
    """Whether Docker is this machine's runtime, even if it is stopped. Such a machine needs no CRI plugin."""
    if node.docker is None or node.docker.machine is None:
        return False
    return node.docker.alone or not (node.docker.machine.kubelet or node.runtime.serves_pods)


async def gather_docker(agent_url: str, agent: Agent | None, certificate: str | None) -> DockerFacts | None:
    """Inspect Docker and run a test pull; None if this machine has no Docker."""
    try:
        machine = await asyncio.to_thread(inspect_machine)
    except (FileTextError, OSError) as error:
        return DockerFacts(None, error=f"Docker's settings cannot be read: {error}")
    if machine.docker is None:
        return DockerFacts(machine, error=f"Docker does not answer at {SOCKET}.") if machine.docker_installed else None
    if agent is None:
        return DockerFacts(machine, error="no agent is running")
    mirrors_every_registry = machine.docker.reads_hosts_toml and not machine.docker_config.insecure_networks
    name = f"{PROBE_REGISTRY}/probe/" if mirrors_every_registry else f"{DOCKER_HUB}/library/skvaller-doctor-"
    try:
        ports = list(agent["registry_ports"].values())
        referrers = await asyncio.to_thread(machine.knows_referrers)
        with rehearsal():
            changes = docker.configure(
                machine.docker_config, agent_url, ports, referrers=referrers, certificate=certificate
            )
        outdated = tuple(
            each
            for each in changes
            if _matters(each, agent_url, certificate, referrers=referrers) and not _is_pushed(each, agent_url)
        )
        asked = await _probe(agent_url, f"{name}{secrets.token_hex(8)}:probe")
    except (AgentError, FileTextError, OSError) as error:
        return DockerFacts(machine, error=str(error))
    return DockerFacts(machine, asked, outdated=outdated)


def _matters(change: Change, agent_url: str, certificate: str | None, *, referrers: bool) -> bool:
    """Whether a change that `skvaller configure` would make means that the hosts.toml file is out of date.

    Most changes do. But if the command would merely edit an existing file (`CHANGED`, without a `detail`), the operator
    may have run it with other flags, such as `--mode`. So such an edit counts only in three cases:

    - The file does not list the agent as a mirror.
    - It lacks the agent's `certificate`, or has another.
    - The mirror's capability "referrers" is wrong. It should be present exactly if `referrers` is true.
    """
    if change.action is Action.CHANGED and not change.detail:
        text = read(change.path) or ""
        if certificate not in {None, certificate_of(text)}:
            return True
        return agent_url.removeprefix("http:") not in text or has_referrers(text, agent_url) != referrers
    return change.action is not Action.UNCHANGED


def _is_pushed(change: Change, agent_url: str) -> bool:
    """Whether the file is for a registry of pushed images, which has the agent as its server.

    Such a file is never reported as out of date, because Docker's own settings for that registry do not apply.
    """
    with suppress(FileTextError, OSError):
        text = read(change.path) or ""
        return any(f'\nserver = "{url}"\n' in text for url in (agent_url, with_tls(agent_url)))
    return False


async def _probe(agent_url: str, image: str) -> bool:
    """Pull an image with Docker, and return whether the request reached the agent."""
    pull = asyncio.create_task(Docker().pull(image))
    deadline = time.monotonic() + PROBE_S_MAX
    try:
        while True:
            await asyncio.wait([pull], timeout=PROBE_S_STEP)
            # Evaluate this before asking the agent, so that the last question comes after the pull has ended.
            over = pull.done() or time.monotonic() > deadline
            if (await asyncio.to_thread(ask_agent, agent_url, "last", image=image))["last"] is not None:
                return True
            if over:
                return False
    finally:
        pull.cancel()
        await asyncio.gather(pull, return_exceptions=True)


def check_docker(node: NodeFacts) -> Iterator[Finding]:
    """Run all checks of Docker."""
    facts = node.docker
    agent = node.agent
    if facts is None:
        return
    if facts.machine is not None and facts.machine.docker is None and not facts.machine.docker_runs:
        if is_docker_host(node) and not facts.machine.nerdctl:
            yield Finding(
                "docker",
                Level.WARNING,
                "Docker is installed, but does not run.",
                "Nothing pulls images on this machine, and Docker's use of the mirror cannot be checked.",
                "Run `systemctl start docker`. If that fails, its log says why: journalctl -u docker -n 20",
            )
        return
    if facts.machine is None or facts.machine.docker is None:
        yield Finding(
            "docker", Level.UNKNOWN, facts.error, "Docker's pulls may bypass the mirror.", "Run this as root."
        )
        return
    machine = facts.machine
    engine = facts.machine.docker
    store = "containerd" if engine.containerd_store else "classic"
    yield Finding("docker", Level.OK, f"Docker {engine.version} uses the {store} image store.")
    if facts.asked is None:
        yield Finding("docker", Level.UNKNOWN, f"A `docker pull` could not be tried: {facts.error}")
    elif facts.asked:
        yield Finding("docker", Level.OK, "A test `docker pull` went through the mirror.")
    else:
        needs_reload = not engine.reads_hosts_toml and not {*machine.docker_config.mirrors} <= {*engine.mirrors}
        yield Finding(
            "docker",
            Level.WARNING if machine.kubelet else Level.PROBLEM,
            "A test `docker pull` did not go through the mirror.",
            "Docker pulls from the registries as if there were no mirror.",
            "Run `systemctl reload docker`: Docker has not read its daemon.json." if needs_reload else INSTALL_AGAIN,
        )
    yield from _check_registries(facts, machine, engine)
    if agent is not None:
        yield from _check_protected(engine, agent)
        yield from _check_sharing(machine, engine, agent)


def _check_registries(facts: DockerFacts, machine: Machine, engine: Engine) -> Iterator[Finding]:
    """Report registries that Docker does not pull through the mirror."""
    if not engine.reads_hosts_toml:
        yield Finding(
            "docker",
            Level.HINT,
            "This Docker can use a mirror for Docker Hub only.",
            "Images of other registries bypass the mirror."
            + ("" if engine.containerd_store else " Images that Docker built, loaded or had before are not shared."),
            f"To mirror every registry, use Docker {HOSTS_TOML_SINCE} or later with the containerd image store, then "
            "run `skvaller install` again.",
        )
        return
    if networks := machine.docker_config.insecure_networks:
        yield Finding(
            "docker",
            Level.WARNING,
            f"Docker treats all registries in the network {networks[0]} as insecure.",
            "A mirror for every registry would disable that setting, so only Docker Hub and the registries that Docker "
            "knows by name use the mirror.",
            "In insecure-registries, list them by name and port instead, and run `systemctl reload docker`.",
        )
    for change in facts.outdated if facts.asked else ():
        is_stuck = change.action in {Action.FAILED, Action.SKIPPED}
        yield Finding(
            "docker",
            Level.WARNING,
            f"{change.path} " + (f"cannot be configured: {change.detail}." if is_stuck else "is out of date."),
            "That registry bypasses the mirror, or Docker ignores its own settings for it.",
            "Repair the file, then run `skvaller install`." if is_stuck else "Run `skvaller install`.",
        )


def _check_protected(engine: Engine, agent: Agent) -> Iterator[Finding]:
    """Report the registries without a login of the agent, whose private images Docker cannot get from the mirror."""
    protected = [rule["registry"] for rule in agent.get("registries", ()) if rule["authorize"] == "upstream"]
    if protected and engine.reads_hosts_toml:
        yield Finding(
            "docker",
            Level.HINT,
            f"Docker pulls the private images of {', '.join(protected)} directly from the registry.",
            'Docker sends its credentials only to the registry, and the agent adds none with authorize = "upstream".',
        )


def _check_sharing(machine: Machine, engine: Engine, agent: Agent) -> Iterator[Finding]:
    """Check that other nodes can get the images that Docker pulls."""
    if agent["store"] != CONTAINERD:
        if engine.containerd_store:
            yield Finding(
                "docker",
                Level.WARNING,
                f"The agent keeps images in {agent['layout_dir']}, although it could share Docker's.",
                "Each image is stored twice, and images that Docker built or loaded are not shared.",
                "Remove store, layout_dir and layout_bytes_max from the settings, and run `skvaller install`.",
            )
        else:
            yield Finding(
                "docker", Level.OK, f"The agent shares a copy of what Docker pulls, in {agent['layout_dir']}."
            )
    elif not engine.containerd_store or agent["containerd_socket"] != str(engine.containerd_socket):
        flag = f"--containerd-socket {engine.containerd_socket}" if engine.containerd_store else "--store oci-layout"
        yield Finding(
            "docker",
            Level.HINT if machine.kubelet else Level.WARNING,
            f"The agent shares the images of containerd at {agent['containerd_socket']}, and Docker's are not there.",
            "Other nodes do not get the images that Docker pulls here.",
            f"To share Docker's instead, run `skvaller install {flag}`.",
        )
    elif engine.namespace not in (namespaces := agent.get("containerd_namespaces", ())):
        yield Finding(
            "docker",
            Level.WARNING,
            f"containerd_namespaces does not list Docker's namespace, {engine.namespace}.",
            "While the registry is down, other nodes cannot find Docker's images by tag.",
            f"Run `skvaller install --containerd-namespaces {','.join([*namespaces, engine.namespace])}`.",
        )
    elif agent["store_answers"]:
        yield Finding("docker", Level.OK, "The agent shares Docker's images.")
