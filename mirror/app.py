"""The composition root: the one module that knows every class and puts an agent together.

Resources are owned by an exit stack, tasks by a task group. A task that fails ends the process, loudly: dying is safe
here, since the runtime falls back to the registry and the supervisor restarts the agent.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import secrets
import signal
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route

from gossip import ClusterSecret, Config, Node
from gossip.config import OTHER_ADDRESS
from mirror.access.admission import Admission, Switched
from mirror.access.authorization import Authorization
from mirror.access.complete_images import AllOrNothing
from mirror.access.offline_listings import KnownLists
from mirror.access.outages import Outages
from mirror.access.overview import rules_in_force
from mirror.access.probes import Probes
from mirror.access.provenance import Provenance
from mirror.access.tags import Tags
from mirror.cluster.encryption import log_unencrypted_members
from mirror.cluster.index import BATCHES, JOBS, PEER_PORT, PEER_TLS, PIECES, PROTECTS, Cluster
from mirror.cluster.keys import content_key, group_of
from mirror.cluster.refusals import Refusals
from mirror.cluster.uses import PLATFORM
from mirror.content.platforms import HERE
from mirror.content.source import FirstOf
from mirror.content.threads import in_thread_or_here, started_threads
from mirror.disk import DiskGuard
from mirror.herd import Claims, Coordinator, Herd, Pace, SharedTags
from mirror.herd.batches import Batches, answer_batches
from mirror.herd.in_step import InStep
from mirror.herd.watch import HerdWatch, Parts
from mirror.live_settings import LiveSettings
from mirror.local_api.control import control_routes
from mirror.local_api.disks import answer_disks
from mirror.local_api.events import EventStream
from mirror.local_api.explain import Explainer
from mirror.local_api.image_sizes import answer_image_sizes
from mirror.local_api.images import Images
from mirror.local_api.known_objects import KnownObjects
from mirror.local_api.member_questions import MemberQuestions
from mirror.local_api.prefetch import Prefetching, prefetch_routes
from mirror.local_api.proof import HEADER as PROOF_HEADER
from mirror.local_api.proof import CommandProof
from mirror.local_api.reach import Reach
from mirror.local_api.routes import (
    PREFIX,
    answer_explain,
    answer_herd,
    answer_last,
    answer_node,
    answer_part,
    create_local_api,
    describe_node,
)
from mirror.local_api.same_registries import answer_same_registries
from mirror.local_api.savings import Savings, answer_given
from mirror.local_api.views import Views
from mirror.observability.journal import PIECE, Journal
from mirror.observability.metrics import CONTENT_TYPE, Metrics
from mirror.oci import Digest
from mirror.page import PAGE_PREFIX, create_page
from mirror.page.token import TokenMiddleware, read_token
from mirror.peers.audit import Audits
from mirror.peers.mac import KEY_LABEL, PeerMac
from mirror.peers.piece_downloader import PieceDownloader
from mirror.peers.piece_uploader import PieceUploader, Supply
from mirror.peers.quarantine import Quarantine, TrustedIndex
from mirror.peers.ranking import PeerRanking
from mirror.peers.sample import sample_route
from mirror.peers.source import LastResort, Peers
from mirror.peers.tls import PeerTls
from mirror.peers.upload_rate import Paced, UploadRate
from mirror.peers.upload_slots import Surroundings, UploadSlots, goes_in_chains
from mirror.prefetch.arrivals import Arrivals
from mirror.prefetch.automatic import Automatic
from mirror.prefetch.configured import follow_configuration
from mirror.prefetch.docker_puller import DockerPuller, watch_containers
from mirror.prefetch.in_use import ImagesInUse
from mirror.prefetch.layers import Layers
from mirror.prefetch.layout_puller import LayoutPuller
from mirror.prefetch.leaders import Leaders
from mirror.prefetch.own_client import OwnClient
from mirror.prefetch.pods import Lookups, PodPulls
from mirror.prefetch.public import PublicImages
from mirror.prefetch.questions import answer_members, nothing_pushed
from mirror.prefetch.rollout import Rollouts
from mirror.prefetch.wish import Source as WishSource
from mirror.prefetch.wish import Wishes
from mirror.prefetch.worker import Surroundings as PrefetchSurroundings
from mirror.prefetch.worker import Worker
from mirror.pull import Pull
from mirror.registry.endpoints import create_registry
from mirror.registry.middleware import LoopbackMiddleware, PeerMacMiddleware
from mirror.runtimes.probe_pulls import ContainerdPulls, DockerPulls
from mirror.seeds.bootstrap import Bootstrap
from mirror.seeds.joining import Joining
from mirror.seeds.met import Met
from mirror.server.descriptors import Descriptors, WithinLimits
from mirror.server.http_server import HttpServer
from mirror.server.library_threads import start_look_ups, threads_left
from mirror.server.watchdog import EXIT_CODE, Watchdog
from mirror.settings.installed import url_of
from mirror.settings.own_address import watch_address, with_own_address
from mirror.settings.settings import AUTO
from mirror.settings.store_choice import CONTAINERD, LAYOUT, choose_store
from mirror.swarm.downloading import Contacts
from mirror.swarm.downloading import Pace as PiecePace
from mirror.ticks import to_tick
from mirror.transfers.single_flight import InFlight, Transfers
from mirror.transfers.spool import Spool
from mirror.upstream.source import Upstream
from mirror.version import installed_version

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
    from pathlib import Path

    from starlette.requests import Request
    from starlette.types import ASGIApp

    from mirror.access.policy import Policy
    from mirror.content.listings import Lists
    from mirror.content.source import Source
    from mirror.doctor.own_problems import OwnProblems
    from mirror.oci import Reference, Repository
    from mirror.prefetch.pullers import Puller, Stager
    from mirror.push.service import PushService
    from mirror.settings.settings import Settings
    from mirror.stores import Store

log = logging.getLogger(__name__)

LISTING_S_MAX: Final = 2.0
"""How long the start waits for the store's first listing; a runtime that is away must not keep the agent away."""

THREADS_MAX: Final = 32
"""For work that blocks, of files above all; a machine with few processors gets fewer."""

PATIENCE_WITH_LITTLE_CPU: Final = 4.0
"""Of the watchdog. On a twentieth of a core, 3 s are 0.15 s of CPU, which threads that list the store take together."""

RULES_S: Final = 2.0
HEARING_S_MAX: Final = 1.0
"""How long the start waits for what other members protect, when there are any: this node's own rules may lack it."""
LOOK_S: Final = 0.02


async def run_agent(  # noqa: PLR0915 (the order of the start and of the shutdown, in one place)
    settings: Settings, load: Callable[[], Settings], file: Path | None, *, little_cpu: bool = False
) -> int:
    """Run an agent until SIGTERM or SIGINT; returns the process's exit code.

    `load` reads the settings again when `file` changes, or at SIGHUP; it raises
    `mirror.settings.settings.SettingsError`. With `little_cpu` the store is listed when the agent answers, not before,
    and the watchdog has more patience.

    Raises `mirror.server.http_server.ListenError`, `gossip.GossipError` and `OSError`, alone or in a group, when it
    cannot start or go on.
    """
    stopping, stalled, loop = asyncio.Event(), asyncio.Event(), asyncio.get_running_loop()
    await prepare_loop(loop, stopping.set, grpc=settings.store != LAYOUT)

    def on_stall() -> None:
        stalled.set()
        stopping.set()

    metrics = Metrics(settings.zone, installed_version())
    live = LiveSettings(settings, load, file, metrics.live())
    loop.add_signal_handler(signal.SIGHUP, live.reload)
    guard = DiskGuard()
    settings, store = await open_store(await with_own_address(settings), little_cpu=little_cpu, guard=guard)
    node, secret, bootstrap, joining, refusals = create_node(settings)
    metrics.collect_from(node)
    cluster = Cluster(node)
    quarantine = Quarantine(time.monotonic, lambda: store.answering_since, metrics.quarantine())
    policy_in_force(live, cluster)  # what is protected here is told with everything else when the node joins
    later: list[Callable[[], Coroutine[Any, Any, None]]] = (
        [partial(watch_address, settings, on_stall)] if live.settings.address == AUTO else []
    )
    before_leaving: list[Callable[[], Coroutine[Any, Any, None]]] = []
    async with AsyncExitStack() as stack:
        faces = await create_servers(
            stack,
            live,
            settings,
            metrics,
            store=store,
            node=node,
            cluster=cluster,
            quarantine=quarantine,
            secret=secret,
            stopping=stopping.is_set,
            joining=joining,
            refusals=refusals,
            later=later,
            before_leaving=before_leaving,
            guard=guard,
        )
        telling = HttpServer(create_metrics_page(metrics), settings.address, settings.metrics_port, 1)
        servers = [*faces, telling]
        listeners = [telling.bind()]
        watchdog = Watchdog(
            loop, listeners, on_stall, metrics.loop_lag.observe, PATIENCE_WITH_LITTLE_CPU if little_cpu else 1.0
        )
        watchdog.start()
        stack.callback(watchdog.stop)
        membership = await stack.enter_async_context(AsyncExitStack())
        async with asyncio.TaskGroup() as tasks:
            may_list = asyncio.Event()
            background = [
                tasks.create_task(
                    cluster.advertise(store, quarantine.heard, metrics.store_event, after=may_list, notebook=store)
                ),
                tasks.create_task(cluster.cluster_tags.keep_tidy()),
                tasks.create_task(live.watch()),
            ]
            if not little_cpu:
                may_list.set()
                # What the store has when the node joins need not be sent to those who remember it from before.
                await at_most(LISTING_S_MAX, cluster.listed.wait())
            await membership.enter_async_context(node)
            background += [
                tasks.create_task(each)
                for each in (
                    node.run(),
                    exchange_rules(live, cluster),
                    log_unencrypted_members(node),
                    joining.watch(),
                    bootstrap.met.watch(node.members),
                )
            ]
            seeking = tasks.create_task(bootstrap.run(settings.name, lambda: [other.name for other in node.members()]))
            # What is there by now stays, and need not be looked at in each full collection, which would hold the loop.
            gc.freeze()
            if settings.seeds:
                await at_most(HEARING_S_MAX, hear_rules(node))
            # Not earlier: a runtime that is refused goes on to the registry, and one that is let in would wait.
            listeners.extend(face.bind() for face in faces)
            *serving, told = [tasks.create_task(server.serve()) for server in servers]
            may_list.set()
            background += [tasks.create_task(each()) for each in later]
            log.info("%s answers pulls on %s port %d", settings.name, settings.client_address, settings.client_port)
            await stopping.wait()
            log.info("stopping: leaving the cluster, then at most %.0f s for running transfers", settings.grace_s)
            deadline = loop.time() + settings.grace_s  # transfers go on during a handover, so both share it
            seeking.cancel()
            await asyncio.gather(*(each() for each in before_leaving))
            await membership.aclose()
            await end_all(faces, serving, deadline - loop.time())
            # The last to go: until then it counts what is still sent.
            telling.stop()
            await told
            for task in background:
                task.cancel()
    return EXIT_CODE if stalled.is_set() else 0


async def end_all(
    faces: Sequence[HttpServer], serving: Collection[asyncio.Task[None]], grace_s: float | None = None
) -> None:
    """Accept nothing more on these ports, and wait until what runs has ended, for `grace_s` at most."""
    for face in faces:
        face.stop(grace_s)
    await asyncio.wait(serving)


async def prepare_loop(loop: asyncio.AbstractEventLoop, stop: Callable[[], None], *, grpc: bool) -> None:
    """Threads for work that blocks, and what ends the agent. Raises `OSError` when too few threads can be had."""
    left = threads_left(min(THREADS_MAX, (os.cpu_count() or 1) + 4), grpc=grpc)
    loop.set_default_executor(started_threads(left))
    await start_look_ups()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop)


@dataclass(frozen=True, slots=True)
class Agent:
    """What there is of an agent before its ports."""

    live: LiveSettings
    settings: Settings
    metrics: Metrics
    store: Store
    node: Node
    cluster: Cluster
    quarantine: Quarantine
    secret: ClusterSecret | None
    stopping: Callable[[], bool]
    joining: Joining
    refusals: Refusals
    descriptors: Descriptors = field(default_factory=Descriptors)
    guard: DiskGuard = field(default_factory=DiskGuard)
    _policies: dict[int, tuple[Policy, Policy]] = field(default_factory=dict)
    """This node's rules and those in force, as of gossip's last change: a request asks for them several times."""

    def policy(self) -> Policy:
        """The operator's rules, as they are now; what other members protect and the kill switch of all count too."""
        known = self._policies.get(self.node.group_changes)
        if known is not None and known[0] is self.live.policy:
            return known[1]
        in_force = policy_in_force(self.live, self.cluster)
        self._policies.clear()
        self._policies[self.node.group_changes] = self.live.policy, in_force
        return in_force


@dataclass(frozen=True, slots=True)
class Sources:
    """Where an agent has content from, and what its ports need to know about that."""

    admission: Admission
    holdings: Provenance
    peers: Peers
    upstream: Upstream
    transfers: Transfers
    index: TrustedIndex
    ranking: PeerRanking
    pace: Pace
    parts: Parts
    watch: HerdWatch
    reach: Reach
    journal: Journal
    tls: PeerTls | None
    mac: PeerMac | None
    wishes: Wishes
    pods: PodPulls
    contacts: Contacts
    piece_pace: PiecePace
    rollouts: Rollouts = field(default_factory=Rollouts)
    push: PushService | None = None
    pull: Source | None = None
    probes: Probes = field(default_factory=lambda: Probes(None))


async def create_servers(
    stack: AsyncExitStack,
    live: LiveSettings,
    settings: Settings,
    metrics: Metrics,
    *,
    store: Store,
    node: Node,
    cluster: Cluster,
    quarantine: Quarantine | None = None,
    secret: ClusterSecret | None,
    stopping: Callable[[], bool],
    joining: Joining | None = None,
    refusals: Refusals | None = None,
    suspicion: Quarantine | None = None,
    later: list[Callable[[], Coroutine[Any, Any, None]]] | None = None,
    before_leaving: list[Callable[[], Coroutine[Any, Any, None]]] | None = None,
    guard: DiskGuard | None = None,
) -> list[HttpServer]:
    """The ports for this node's clients, which answer from everywhere, and the one for peers, from this node alone.

    And the live page for other machines, if it has a token. What is to be done while the ports answer, until it is
    cancelled, is put into `later`, and what is to be done before the node leaves the cluster into `before_leaving`.
    `suspicion` is the former name of `quarantine`.
    """
    quarantine = quarantine or suspicion
    assert quarantine is not None, "a quarantine is required"
    joining, refusals = joining or Joining(node, lambda: settings.seeds, secret), refusals or Refusals()
    agent = Agent(live, settings, metrics, store, node, cluster, quarantine, secret, stopping, joining, refusals)
    agent = replace(agent, guard=guard or agent.guard)
    sources = await create_sources(stack, agent)
    automatic = create_automatic(agent, sources)
    if later is not None and not settings.job_registries:
        later += create_prefetching(agent, sources, automatic)
    if sources.push and later is not None and before_leaving is not None:
        later.append(sources.push.run)
        before_leaving.append(sources.push.hand_over)
    pushed = sources.push.digest_of_tag if sources.push else nothing_pushed
    prefetching = Prefetching(node, sources.wishes, sources.rollouts, lambda: automatic.joined, pushed)
    shown = what_is_shown(agent, sources, prefetching)
    servers = [*create_client_ports(agent, sources, shown, prefetching), create_peer_port(agent, sources)]
    if settings.job_registries:
        servers += create_job_ports(agent, sources)
    if settings.page_token_file is not None:
        servers.append(create_page_server(settings, read_token(settings.page_token_file), shown, metrics))
    return servers


async def create_sources(stack: AsyncExitStack, agent: Agent) -> Sources:
    """The store, the peers, the herd and the registries, and in front of them the operator's rules."""
    settings, metrics, store, cluster = agent.settings, agent.metrics, agent.store, agent.cluster
    tls = PeerTls(settings.peer_tls) if settings.peer_tls else None
    mac = PeerMac(*agent.secret.derive_all(KEY_LABEL)) if agent.secret else None
    ranking = PeerRanking(settings.zone, random.Random(), time.monotonic)  # noqa: S311 (spreads load)
    index = TrustedIndex(cluster, agent.quarantine)
    peers = await stack.enter_async_context(
        Peers(
            index,
            mac,
            ranking,
            settings.name,
            fetched=metrics.fetched_from_peer,
            tls=tls,
            protection=lambda: agent.policy().protection,
            members=lambda: [member.name for member in agent.node.members()],
        )
    )
    push = await create_push(stack, agent, mac, ranking, tls, mirrors=peers) if settings.push else None
    registries = push.upstream if push else Upstream
    upstream = await stack.enter_async_context(registries(agent.live.registries, metrics.fetched))
    content_upstream = LastResort(upstream, peers, index.suspects)
    audits = Audits(agent.quarantine, index.suspects, peers.open_at)
    stack.push_async_callback(audits.aclose)
    spool = Spool(settings.spool_dir, settings.spool_bytes_max, agent.guard)
    await asyncio.to_thread(spool.check)
    transfers = await stack.enter_async_context(
        Transfers(spool, store, agent.quarantine.blame, pieces=lambda: settings.pieces and not _chains(agent))
    )
    metrics.watch_store(lambda: settings.store != "containerd" or store.answering_since is not None)
    metrics.show_mirroring(lambda: agent.policy().mirroring)
    metrics.count_transfers(lambda: len(transfers))

    pace = Pace(transfers.ahead, time.monotonic, ranking.health)
    coordinator = Coordinator(cluster.alive, pace, time.monotonic, ranking.health)
    wishes = Wishes(time.monotonic)
    pushed = push.digest_of_tag if push else nothing_pushed
    agent.node.answer_with(answer_members(wishes, answer_batches(coordinator.answer), pushed))
    paths = peers.paths
    members = Batches(agent.node, cluster.takes_batches)
    stack.push_async_callback(members.aclose)
    claims = Claims(
        members, cluster.roster, paths.closed_s, paths.knock, paths.until_unreachable, deadlines=paths.deadlines
    )
    stack.push_async_callback(claims.aclose)
    contacts, piece_pace = Contacts(settings.name, random.Random()), PiecePace()  # noqa: S311 (spreads load)
    pieces = PieceDownloader(peers, index, contacts, piece_pace, zone=settings.zone, rng=random.Random())  # noqa: S311
    stack.push_async_callback(pieces.aclose)
    herd = Herd(
        pieces,
        content_upstream,
        index,
        claims,
        hands_over=lambda registry: cluster.hands_over(registry, agent.policy().protection),
        out_of_reach=peers.paths.is_dead,
    )
    journal = Journal()
    parts = Parts(agent.node, journal, transfers, coordinator.leaders, agent.quarantine.given)
    watch = HerdWatch(parts.of, peers, cluster)

    holdings = Provenance(store, agent.policy)
    stored = FirstOf([holdings, peers])
    outages = create_outages(stack, agent, upstream)
    authorization = Authorization(
        upstream, agent.policy, clock=time.time, key=secrets.token_bytes(32), stored=stored, outages=outages
    )
    in_step = InStep(parts.of, watch.part_of, slots=settings.upload_slots, chains=partial(_chains, agent))
    stack.push_async_callback(in_step.aclose)
    pull = Pull(
        holdings,
        peers,
        content_upstream,
        herd,
        transfers=transfers,
        quarantine=agent.quarantine,
        relayed=watch.relayed,
        verify_all=settings.verify == "always",
        holds=lambda digest: agent.node.holds(content_key(digest)),
        check=authorization.check,
        in_step=in_step,
        audit=audits.start,
    )
    stack.push_async_callback(pull.aclose)
    tags = Tags(
        pull,
        SharedTags(upstream, claims, random.Random(), cluster.cluster_tags.knows_image),  # noqa: S311 (spreads load)
        authorization,
        cluster.cluster_tags,
        agent.policy,
        remember=store.remember,
        clock=time.time,
        copies=cluster.count_copies,
        kept=lambda registry: metrics.deleted_tags.labels(metrics.registry_label(registry)).inc(),
        shows=upstream.shows_repository,
        outages=outages,
    )
    lists = KnownLists(
        upstream, authorization, cluster.cluster_tags, holdings, agent.policy, clock=time.time, outages=outages
    )
    admission = Admission(pull, lists, tags, authorization, agent.policy)
    reach = Reach(agent.node, cluster, peers, settings.seeds)
    return Sources(
        admission,
        holdings,
        peers,
        upstream,
        transfers,
        index,
        ranking,
        pace,
        parts,
        watch,
        reach,
        journal,
        tls,
        mac,
        wishes,
        PodPulls(time.monotonic, is_here=partial(is_here, agent)),
        contacts,
        piece_pace,
        push=push,
        pull=pull,
        probes=outages.probes,
    )


def create_outages(stack: AsyncExitStack, agent: Agent, upstream: Upstream) -> Outages:
    """What asks this node's runtime whether a registry is down for it too."""
    settings, tags = agent.settings, agent.cluster.cluster_tags
    shared = settings.store == CONTAINERD  # a layout has only images that came through an agent
    containerd = ContainerdPulls(settings.containerd_socket) if shared else None
    probes = Probes(DockerPulls(settings.docker_socket) if settings.docker_socket else containerd)
    outages = Outages(
        upstream, probes, lambda name, seconds: shared and tags.pulled_directly(name, seconds, time.time())
    )
    stack.push_async_callback(outages.aclose)
    agent.metrics.registries_cut_off.set_function(lambda: len(upstream.condition.cut_off))
    return outages


async def create_push(
    stack: AsyncExitStack,
    agent: Agent,
    mac: PeerMac | None,
    ranking: PeerRanking,
    tls: PeerTls | None,
    *,
    mirrors: Peers,
) -> PushService:
    """Images that are pushed to the cluster. Their code is loaded only here."""
    from mirror.push.service import PushService  # noqa: PLC0415
    from mirror.push.source import HolderIndex  # noqa: PLC0415

    assert agent.secret is not None, "the settings refuse push without a secret"
    index, fetched = HolderIndex(agent.node, agent.cluster), agent.metrics.fetched_from_peer
    peers = await stack.enter_async_context(
        Peers(index, mac, ranking, agent.settings.name, fetched=fetched, tls=tls, paths=mirrors.paths)
    )
    push = PushService(
        agent.settings,
        agent.node,
        agent.cluster.cluster_tags,
        agent.secret,
        peers=peers,
        metrics=agent.metrics,
        protects=lambda: agent.policy().protects,
        runtimes=FirstOf([Provenance(agent.store, agent.policy), mirrors]),
        guard=agent.guard,
    )
    await push.load()
    return push


def meaning(agent: Agent, repository: Repository, reference: Reference) -> Digest | None:
    """What an image's name was last known to mean."""
    if isinstance(reference, Digest):
        return reference
    known = agent.cluster.cluster_tags.known(repository, reference, time.time())
    return known.last or known.stored


def is_here(agent: Agent, repository: Repository, reference: Reference) -> bool | None:
    """Whether this node has an image; None when it is not known what its name means."""
    digest = meaning(agent, repository, reference)
    return None if digest is None else agent.node.holds(content_key(digest))


def public_images(agent: Agent, sources: Sources) -> PublicImages:
    """What finds out which images anyone may have."""
    return PublicImages(sources.upstream, agent.policy, lambda name: agent.live.registries.endpoints(name)[-1])


def create_automatic(agent: Agent, sources: Sources) -> Automatic:
    """What wants images on this node unasked."""
    return Automatic(
        agent.node,
        agent.cluster.uses,
        sources.wishes,
        public=public_images(agent, sources),
        layers=Layers(sources.admission, time.monotonic),
        settings=lambda: agent.live.settings,
        guessed=lambda result: agent.metrics.rollout_guesses.labels(result).inc(),
    )


def create_prefetching(
    agent: Agent, sources: Sources, automatic: Automatic
) -> list[Callable[[], Coroutine[Any, Any, None]]]:
    """What has this node's runtime fetch images before a pod needs them."""
    settings, store, wishes = agent.settings, agent.store, sources.wishes
    url, following = url_of(settings.client_address, settings.client_port), automatic.following
    client = OwnClient(url, sources.upstream.token)
    sources.pods.named = following.pulls
    kept = FirstOf([store, sources.push.directory]) if sources.push else store  # a pushed copy is not stored twice

    def means(repository: Repository, reference: Reference) -> Digest | None:
        is_tag = not isinstance(reference, Digest)
        pushed = sources.push.digest_of_tag(f"{repository}:{reference}") if sources.push and is_tag else None
        return Digest.parse(pushed) if pushed else meaning(agent, repository, reference)

    async def open_stager() -> Stager:
        leaders = Leaders(agent.cluster.roster, sources.parts.of, sources.watch.part_of, settings.spool_bytes_max)
        patient = OwnClient(url, sources.upstream.token, partial(following.await_holder, leaders=leaders))
        if settings.store != CONTAINERD:
            return LayoutPuller(patient, kept, settings.layout_dir, means)
        staging = await in_thread_or_here(import_module, "mirror.prefetch.staging")
        namespace = "moby" if settings.docker_socket else settings.prefetch_namespace
        stager: Stager = staging.RuntimeStager(
            settings.containerd_socket, settings.containerd_content_dir, patient, namespace, automatic.is_needed
        )
        return stager

    async def open_puller() -> Puller:
        if settings.docker_socket:
            return DockerPuller(settings.docker_socket, sources.pods.runtime_pulls)
        if settings.store == CONTAINERD:
            runtimes = await in_thread_or_here(import_module, "mirror.prefetch.runtime_puller")
            puller: Puller = runtimes.RuntimePuller(
                settings.containerd_socket,
                settings.containerd_content_dir,
                client,
                sources.pods.runtime_pulls,
                settings.prefetch_namespace,
            )
            return puller
        return LayoutPuller(client, kept, settings.layout_dir, means)

    arrivals = Arrivals(
        store, partial(meaning, agent), lambda digest: agent.node.holds(content_key(digest)), sources.journal.running
    )
    around = PrefetchSurroundings(
        sources.pods,
        arrivals,
        lambda: agent.live.settings,
        public_images(agent, sources).check,
        lambda: agent.policy().mirroring,
        agent.metrics.prefetching(wishes.open),
        sources.transfers.end_unread,
        open_stager,
        public_images(agent, sources).check_rules,
        agent.guard,
        lambda image: sources.push is not None and sources.push.digest_of_tag(image) is not None,
    )
    tasks: list[Callable[[], Coroutine[Any, Any, None]]] = [
        Worker(wishes, open_puller, around).run,
        partial(follow_configuration, wishes, lambda: agent.live.settings.prefetch_images),
        sources.rollouts.run,
        automatic.run,
    ]
    if settings.docker_socket:
        tasks.append(partial(watch_containers, settings.docker_socket, automatic.used))
    elif settings.store == CONTAINERD:
        started = agent.metrics.container_started
        tasks.append(ImagesInUse(settings.containerd_socket, automatic.used, started, settings.prefetch_namespace).run)
    return tasks


def what_is_shown(agent: Agent, sources: Sources, prefetching: Prefetching) -> list[Mount]:
    """The local API and the live page."""
    store, cluster, journal = agent.store, agent.cluster, sources.journal
    explainer = Explainer(
        sources.holdings,
        InFlight(sources.transfers),
        sources.peers,
        sources.upstream,
        cluster,
        sources.index,
        sources.ranking,
        journal,
        agent.policy,
        sources.peers.paths.closed,
        cluster.cluster_tags,
        cluster.count_copies,
        is_pushed=lambda registry: sources.push is not None and registry in sources.push.registries,
        get_token=sources.upstream.token_for_anybody,
    )

    def rules() -> list[dict[str, Any]]:
        return rules_in_force(agent.policy(), agent.live.registries.credentials)

    describe = describe_node(
        agent.node,
        agent.settings,
        store,
        sources.peers,
        sources.upstream.condition,
        refused=lambda: agent.metrics.refusals("peer", "mac", "no_mac"),
        rules=rules,
        switches=lambda: {"here": agent.live.mirroring, "everywhere": cluster.cluster_tags.mirroring},
        alone=lambda: agent.joining.reason,
        settings_state=agent.live.state,
        not_prefetched=lambda: [
            {"image": each.image, "reason": each.reason} for each in sources.wishes.failed(WishSource.CONFIGURED)
        ],
    )
    views = Views(
        agent.node,
        cluster,
        agent.settings,
        agent.metrics,
        journal,
        sources.transfers,
        lambda: store.answering_since,
        time.monotonic(),
        rules,
        own_problems(describe, agent.refusals.recent),
        agent.live.reloaded,
    )
    known = KnownObjects(agent.node, journal, sources.transfers)
    ask = MemberQuestions(sources.peers, cluster).ask
    answers = {
        "node": answer_node(describe),
        "images": Images(agent.node, cluster, store, ask).answer,
        "savings": Savings(agent.node, agent.metrics, ask).answer,
        "last": answer_last(journal),
        "explain": answer_explain(explainer, known),
        "disks": answer_disks(agent.guard, agent.settings),
        "herd": answer_herd(sources.watch, known),
        "reach": sources.reach.answer,
        "prefetch": prefetching.answer,
        "same-registries": answer_same_registries(cluster.cluster_tags, sources.upstream),
    }
    answers["pushed"] = sources.push.answer if sources.push else _push_is_off
    return [
        Mount(PREFIX, create_local_api(answers | views.answers(), EventStream(views, agent.stopping))),
        Mount(PAGE_PREFIX, create_page()),
    ]


async def _push_is_off(_query: object) -> dict[str, list[str]]:
    return {"registries": [], "images": []}


def own_problems(
    describe: Callable[[], Mapping[str, Any]], refused: Callable[[], Sequence[str]]
) -> Callable[[], list[dict[str, str]]]:
    """What the agent finds wrong with itself. The doctor's checks are loaded when somebody looks."""
    started_at = time.monotonic()

    @cache
    def problems() -> OwnProblems:
        from mirror.doctor.own_problems import OwnProblems  # noqa: PLC0415

        return OwnProblems(describe, refused, started_at)

    return lambda: problems().look()


def create_client_ports(
    agent: Agent, sources: Sources, shown: list[Mount], prefetching: Prefetching
) -> list[HttpServer]:
    """The port that stands for all registries, and one for each registry that has its own."""
    settings, face = agent.settings, agent.metrics.face("client")
    observer = sources.pods.face(sources.journal.face("client", face))
    source: Source = AllOrNothing(sources.admission, sources.upstream)
    lists: Lists = sources.admission
    loopback, pushes = [Middleware(LoopbackMiddleware, observer=face), Middleware(sources.probes.in_front_of)], []
    if sources.push and sources.pull:
        source = lists = sources.push.for_clients(sources.pull, source, lists)
        pushes = [Middleware(sources.push.drain.in_front_of), Middleware(sources.push.api.in_front_of)]
    served = Lookups(WithinLimits(source, agent.descriptors), sources.pods)
    create = partial(create_registry, served, observer, lists=lists)
    for_all = create([*loopback, *pushes, *guard_token(agent, sources)])
    switches = control_routes(
        agent.live,
        agent.cluster.cluster_tags,
        time.time,
        asked=lambda who: agent.cluster.switch_log.asked(f"{who} on {settings.name}"),
        may=partial(may_command_all, agent),
    )
    switches += prefetch_routes(prefetching, partial(may_prefetch, agent))
    for_all.routes.extend([*probe_routes(agent.stopping), *switches, *shown, Route("/", lead_to_page)])
    apps = {settings.client_port: for_all} | {
        each.port: create(
            [*loopback, *guard_token(agent, sources, each.registry)],
            itself=each.registry,
            greet=partial(sources.upstream.greet, each.registry),
        )
        for each in settings.registry_ports
    }
    return [
        HttpServer(app, settings.client_address, port, settings.grace_s, observer=face) for port, app in apps.items()
    ]


def guard_token(agent: Agent, sources: Sources, itself: str = "") -> list[Middleware]:
    """The middleware that keeps the push token from registries. Every port that mirrors registries needs it."""
    if sources.push is None or agent.secret is None:
        return []
    from mirror.push.token_guard import TokenGuard  # noqa: PLC0415

    return [Middleware(TokenGuard(agent.secret, sources.upstream).in_front_of, itself=itself)]


def create_job_ports(agent: Agent, sources: Sources) -> list[HttpServer]:
    """A job agent's ports for other pods. Their code is loaded only here."""
    from mirror.jobs.downloads import Downloads  # noqa: PLC0415
    from mirror.jobs.listeners import create_mirror_app, create_push_app  # noqa: PLC0415
    from mirror.jobs.proofs import Proofs  # noqa: PLC0415
    from mirror.jobs.public import PublicSource  # noqa: PLC0415
    from mirror.jobs.rules import JobRules  # noqa: PLC0415
    from mirror.push.token import PushTokens  # noqa: PLC0415

    settings, face, push = agent.settings, agent.metrics.face("client"), sources.push
    assert sources.pull is not None
    rules = JobRules(settings.job_registries, push.registries if push else (), agent.live.registries, agent.policy)

    def is_remote(digest: Digest) -> bool:
        return bool(agent.cluster.holders(digest)) and not agent.node.holds(content_key(digest))

    public = PublicSource(
        Downloads(sources.pull, sources.holdings, sources.transfers, is_remote),
        sources.admission,
        sources.upstream,
        Proofs(agent.node),
        allows=rules.allows,
        last_known=lambda repository, tag: agent.cluster.cluster_tags.known(repository, tag, time.time()).last,
    )
    agent.metrics.job_agent.set(1)
    observer = sources.journal.face("client", face)
    apps = {settings.job_mirror_port: create_mirror_app(WithinLimits(public, agent.descriptors), observer, face)}
    if push and agent.secret:
        apps[settings.job_push_port] = create_push_app(push, sources.pull, PushTokens(agent.secret), observer, face)
    return [HttpServer(app, settings.address, port, settings.grace_s, observer=face) for port, app in apps.items()]


async def lead_to_page(_: Request) -> Response:
    """Who opens the client port in a browser is looking for the live page."""
    return RedirectResponse(f"{PAGE_PREFIX}/")


def may_command_all(agent: Agent, request: Request) -> bool:
    """Whether a command for all nodes is taken from who sends this."""
    return not agent.settings.commands_need_secret or may_prefetch(agent, request)


def may_prefetch(agent: Agent, request: Request) -> bool:
    """Whether who sends this can read the cluster secret, if there is one."""
    if agent.secret is None:
        return True
    path, value = f"{request.url.path}?{request.url.query}", request.headers.get(PROOF_HEADER, "")
    return CommandProof(agent.secret).check(value, agent.settings.name, request.method, path, time.time())


def create_peer_port(agent: Agent, sources: Sources) -> HttpServer:
    """The port for other nodes: what this one has, and what is in flight here."""
    settings, face = agent.settings, agent.metrics.face("peer")
    holdings = sources.holdings
    switched: Source = Switched(FirstOf([holdings, InFlight(sources.transfers)]), agent.policy, holdings)
    pushed = sources.push.for_peers(switched) if sources.push else None
    switched = pushed or switched
    given: Source = Paced(switched, UploadRate(settings.upload_rate)) if settings.upload_rate else switched
    agent.metrics.upload_slots.set(settings.upload_slots)
    around = Surroundings(
        sources.peers.alternatives,
        sources.transfers.lineage,
        agent.cluster.near,
        sources.pace.is_slow,
        partial(_chains, agent),
        lambda digest: agent.node.holds(content_key(digest)),
    )
    observer = sources.journal.face("peer", face)
    app = create_registry(WithinLimits(given, agent.descriptors), observer)
    questions = create_local_api(
        {
            "herd": answer_part(sources.parts.of),
            "image-sizes": answer_image_sizes(agent.store),
            "reach": sources.reach.answer_peer,
            "savings": answer_given(agent.metrics),
        }
    )
    app.routes.extend([sample_route(), Mount("/-", questions)])
    slots = UploadSlots(app, face, settings.upload_slots, around)
    answers: ASGIApp = create_piece_giver(agent, sources, given, slots) if settings.pieces else slots
    answers = pushed.past_slots(answers, app) if pushed else answers
    mac, me = sources.mac, agent.cluster.me
    return HttpServer(
        PeerMacMiddleware(answers, face, mac, me) if mac else answers,
        settings.address,
        settings.peer_port,
        settings.grace_s,
        observer=face,
        tls=sources.tls.server_context() if sources.tls else None,
    )


def create_piece_giver(agent: Agent, sources: Sources, given: Source, slots: UploadSlots) -> PieceUploader:
    """What gives pieces to other nodes, in front of what gives them whole blobs."""
    face = sources.journal.face(PIECE, agent.metrics.face("peer"))
    return PieceUploader(
        slots,
        blobs=create_registry(WithinLimits(given, agent.descriptors), face),
        supply=Supply(
            sources.transfers.pieces, sources.transfers.opens, lambda digest: agent.node.holds(content_key(digest))
        ),
        pace=sources.piece_pace,
        contacts=sources.contacts,
        near=agent.cluster.near,
        chains=partial(_chains, agent),
    )


def _chains(agent: Agent) -> bool:
    return agent.settings.chains and goes_in_chains(agent.cluster.roster().size)


def policy_in_force(live: LiveSettings, cluster: Cluster) -> Policy:
    """This node's rules, with what other members protect, and with the kill switch of all nodes."""
    live.protect(cluster.protection.exchange(live.policy.own))
    return live.policy if cluster.cluster_tags.mirroring else replace(live.policy, mirroring=False)


async def exchange_rules(live: LiveSettings, cluster: Cluster) -> None:
    """Tell and hear what is protected, and who threw the switch, also while nobody pulls; until cancelled."""
    while True:
        policy_in_force(live, cluster)
        cluster.switch_log.look()
        await asyncio.sleep(to_tick(RULES_S))


async def hear_rules(node: Node) -> None:
    """Wait until a member has told what it has, and with it what it protects."""
    while not node.members() or node.gauges().owners_behind:  # noqa: ASYNC110 - gossip tells nobody when that changes
        await asyncio.sleep(LOOK_S)


async def at_most(seconds: float, waiting: Awaitable[object]) -> None:
    """Wait for something, but not longer."""
    with suppress(TimeoutError):
        await asyncio.wait_for(waiting, seconds)


def create_page_server(settings: Settings, token: str, shown: list[Mount], metrics: Metrics) -> HttpServer:
    """The live page for other machines."""
    face = metrics.face("page")
    app = Starlette(routes=shown, middleware=[Middleware(TokenMiddleware, observer=face, token=token)])
    return HttpServer(app, settings.address, settings.page_port, settings.grace_s, observer=face)


async def open_store(settings: Settings, *, little_cpu: bool, guard: DiskGuard | None = None) -> tuple[Settings, Store]:
    """The store, and the settings that name it."""
    chosen, why = await choose_store(settings)
    place = f"containerd ({settings.containerd_socket})" if chosen == CONTAINERD else settings.layout_dir
    log.info("this node's images are in %s%s", place, f", since {why}" * bool(why))
    settings = replace(settings, store=chosen)
    return settings, create_store(settings, little_cpu=little_cpu, guard=guard)


def create_store(settings: Settings, *, little_cpu: bool = False, guard: DiskGuard | None = None) -> Store:
    """The store that the settings name; the other one is not loaded."""
    if settings.store == "containerd":
        from mirror.stores.containerd import ContainerdSettings, ContainerdStore  # noqa: PLC0415

        return ContainerdStore(
            ContainerdSettings(
                socket=settings.containerd_socket,
                namespaces=settings.containerd_namespaces,
                content_dir=settings.containerd_content_dir,
                pin_bytes_max=settings.containerd_pin_bytes_max,
            )
        )
    from mirror.stores.oci_layout import OciLayout  # noqa: PLC0415

    return OciLayout(settings.layout_dir, settings.layout_bytes_max, later=little_cpu, guard=guard)


def read_secret(settings: Settings) -> ClusterSecret | None:
    """The cluster's secret, if there is one. What is odd about its file is told."""
    if settings.secret_file is None:
        return None
    secret = ClusterSecret.from_file(settings.secret_file)
    if secret.remark:
        log.warning("%s", secret.remark)
    return secret


def create_node(settings: Settings) -> tuple[Node, ClusterSecret | None, Bootstrap, Joining, Refusals]:
    """The member of the cluster, its secret, and what finds seeds, and tells why nobody is met and who is refused."""
    secret = read_secret(settings)
    met = Met.beside(settings.epoch_file)
    bootstrap, refusals = Bootstrap(settings.seeds, settings.own_seed, os.environ, met=met), Refusals()

    def more_seeds() -> list[str]:
        return [*bootstrap.seeds(), *([] if node.members() else met.seeds())]

    node = Node(
        gossip_config(settings, bootstrap.fixed, secret),
        group_of=group_of,
        more_seeds=more_seeds,
        epoch_file_failed=lambda error: log.warning("%s; the others remember the epoch", error.strerror),
        refused=refusals.note,
    )
    return node, secret, bootstrap, Joining(node, lambda: [*bootstrap.fixed, *bootstrap.seeds()], secret), refusals


def gossip_config(settings: Settings, seeds: tuple[str, ...], secret: ClusterSecret | None) -> Config:
    """What the gossip node needs to know."""
    return Config(
        name=settings.name,
        cluster=settings.cluster,
        bind_address=settings.address,
        advertise_address=settings.first_address,
        publish_port=settings.publish_port,
        router_port=settings.router_port,
        zone=settings.zone,
        attributes={PEER_PORT: str(settings.peer_port)}
        | ({PEER_TLS: "1"} if settings.peer_tls else {})
        | ({OTHER_ADDRESS: settings.other_address} if settings.other_address else {})
        | ({PIECES: "1"} if settings.pieces else {})
        | ({JOBS: "1"} if settings.job_registries else {PLATFORM: HERE})
        | {PROTECTS: "1", BATCHES: "1"},
        seeds=seeds,
        secret=secret,
        epoch_file=settings.epoch_file,
    )


def probe_routes(stopping: Callable[[], bool]) -> list[Route]:
    """`/livez`, which answers as long as the loop turns; `/readyz`, 200 until the agent stops. Peers are not asked for.

    They are on the client face, since that is what pulls on this node depend on.
    """

    async def livez(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def readyz(_: Request) -> Response:
        return PlainTextResponse("stopping\n", 503) if stopping() else PlainTextResponse("ok\n")

    return [Route("/livez", livez), Route("/readyz", readyz)]


def create_metrics_page(metrics: Metrics) -> Starlette:
    """`/metrics`, for Prometheus."""

    async def page(_: Request) -> Response:
        return Response(metrics.render(), media_type=CONTENT_TYPE)

    return Starlette(routes=[Route("/metrics", page)])
