"""The tables that map the import paths of earlier releases to today's modules and names.

A target may itself be a former path, which is then resolved in the same way. So when you move a module, add one row
to `_MOVED_MODULES` and leave the other rows alone. When you rename a public name, add one row to `NAMES`.
"""

from __future__ import annotations

from pathlib import Path
from pkgutil import iter_modules
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

_ROOT: Final = Path(__file__).parents[2]

_MOVED_PACKAGES: Final = {
    "mirror.access": "mirror.pull",
    "mirror.cluster": "mirror.p2p.cluster",
    "mirror.content": "mirror.core.content",
    "mirror.demo": "mirror.commands.demo",
    "mirror.doctor": "mirror.admin.doctor",
    "mirror.herd": "mirror.p2p.coordination",
    "mirror.http1": "mirror.core.http_client",
    "mirror.installation": "mirror.config.installation",
    "mirror.jobs": "mirror.ci",
    "mirror.local_api": "mirror.admin.api",
    "mirror.observability": "mirror.core.observability",
    "mirror.page": "mirror.admin.page",
    "mirror.peers": "mirror.p2p.peers",
    "mirror.registry": "mirror.pull.oci_api",
    "mirror.retired": "mirror.compat.retired",
    "mirror.runtimes": "mirror.config.runtimes",
    "mirror.seeds": "mirror.p2p.discovery",
    "mirror.server": "mirror.core.http_server",
    "mirror.settings": "mirror.config.settings",
    "mirror.swarm": "mirror.p2p.pieces",
    "mirror.transfers": "mirror.p2p.transfers",
}
"""Maps each moved package of 0.4.0 to its new path.

Its modules moved with it and kept their names, except those in `_MOVED_MODULES`.
"""
_MOVED_MODULES: Final = {
    "mirror.access.checks": "mirror.pull.outages.checks",
    "mirror.access.outages": "mirror.pull.outages.detection",
    "mirror.access.overview": "mirror.pull.policy_overview",
    "mirror.access.probes": "mirror.pull.outages.probes",
    "mirror.access.tags": "mirror.pull.tag_resolution",
    "mirror.access.token_servers": "mirror.pull.outages.token_servers",
    "mirror.access.verdict": "mirror.pull.outages.verdict",
    "mirror.access.waiting": "mirror.pull.outages.waiting",
    "mirror.cluster.advertised": "mirror.p2p.cluster.advertisement_limit",
    "mirror.cluster.meaning": "mirror.p2p.cluster.tag_precedence",
    "mirror.cluster.refusals": "mirror.p2p.cluster.rejection_log",
    "mirror.cluster.roster": "mirror.p2p.cluster.rendezvous",
    "mirror.cluster.updates": "mirror.p2p.cluster.image_updates",
    "mirror.cluster.uses": "mirror.p2p.cluster.images_in_use",
    "mirror.content.notifier": "mirror.core.notifier",
    "mirror.content.pieces": "mirror.core.content.chunks",
    "mirror.content.threads": "mirror.core.threads",
    "mirror.demo": "mirror.commands.demo.run",
    "mirror.disk": "mirror.core.disk",
    "mirror.error_words": "mirror.core.error_text",
    "mirror.errors": "mirror.core.errors",
    "mirror.herd.in_step": "mirror.p2p.coordination.layer_order",
    "mirror.herd.tags": "mirror.p2p.coordination.tag_lookups",
    "mirror.herd.watch": "mirror.p2p.coordination.rollout_view",
    "mirror.installation.place": "mirror.config.installation.host",
    "mirror.jobs.sharing": "mirror.ci.single_flight",
    "mirror.jobs.turns": "mirror.ci.fair_semaphore",
    "mirror.live_settings": "mirror.config.reload",
    "mirror.local_api.proof": "mirror.admin.api.command_auth",
    "mirror.local_api.reach": "mirror.admin.api.connectivity",
    "mirror.oci": "mirror.core.oci",
    "mirror.peers.paths": "mirror.p2p.peers.probes",
    "mirror.peers.piece_downloader": "mirror.p2p.pieces.downloader",
    "mirror.peers.piece_question": "mirror.p2p.pieces.messages",
    "mirror.peers.piece_uploader": "mirror.p2p.pieces.uploader",
    "mirror.prefetch.guesses": "mirror.prefetch.predictions",
    "mirror.prefetch.joining": "mirror.prefetch.new_node",
    "mirror.prefetch.questions": "mirror.prefetch.messages",
    "mirror.prefetch.rollout": "mirror.prefetch.cluster_wide",
    "mirror.prefetch.room": "mirror.prefetch.disk_usage",
    "mirror.prefetch.vetting": "mirror.prefetch.update_checks",
    "mirror.prefetch.wish": "mirror.prefetch.jobs",
    "mirror.pull": "mirror.pull.sources",
    "mirror.released": "mirror.compat.released",
    "mirror.seeds.asked": "mirror.p2p.discovery.polling",
    "mirror.seeds.joining": "mirror.p2p.discovery.join_diagnosis",
    "mirror.seeds.met": "mirror.p2p.discovery.known_members",
    "mirror.seeds.page": "mirror.p2p.discovery.http_seeds",
    "mirror.server.crowd": "mirror.core.http_server.waiting_limit",
    "mirror.server.descriptors": "mirror.core.http_server.file_descriptors",
    "mirror.server.http_server": "mirror.core.http_server.listener",
    "mirror.settings.options": "mirror.core.options",
    "mirror.settings.plain_text": "mirror.core.plain_text",
    "mirror.swarm.downloading": "mirror.p2p.pieces.download_policy",
    "mirror.swarm.pieces": "mirror.core.content.piece_state",
    "mirror.swarm.uploading": "mirror.p2p.pieces.upload_policy",
    "mirror.ticks": "mirror.core.ticks",
    "mirror.tls": "mirror.core.tls",
    "mirror.upstream.condition": "mirror.upstream.health",
    "mirror.upstream.names": "mirror.upstream.dns",
    "mirror.upstream.refusals": "mirror.upstream.error_responses",
}
"""Maps each module of 0.4.0 that moved on its own, or was renamed, to its new path."""
_EARLIER_MODULES: Final = {
    "mirror.address_guard": "mirror.upstream.address_guard",
    "mirror.all_or_nothing": "mirror.access.complete_images",
    "mirror.atomic_files": "mirror.runtimes.atomic_files",
    "mirror.authorization": "mirror.access.authorization",
    "mirror.belonging": "mirror.access.provenance",
    "mirror.bootstrap": "mirror.seeds.bootstrap",
    "mirror.cached_files": "mirror.retired.cached_files",
    "mirror.challenge": "mirror.upstream.challenge",
    "mirror.choice": "mirror.peers.ranking",
    "mirror.cluster": "mirror.cluster.index",
    "mirror.content.rounds": "mirror.retired.rounds",
    "mirror.content.streamed_body": "mirror.retired.streamed_body",
    "mirror.content.cached_files": "mirror.retired.cached_files",
    "mirror.content_response": "mirror.registry.response",
    "mirror.control": "mirror.local_api.control",
    "mirror.doctor.containerd_config": "mirror.runtimes.containerd_config",
    "mirror.doors": "mirror.registry.middleware",
    "mirror.election": "mirror.seeds.election",
    "mirror.elements": "mirror.cluster.keys",
    "mirror.explain": "mirror.local_api.explain",
    "mirror.extensions": "mirror.server.asgi_extensions",
    "mirror.feed": "mirror.local_api.events",
    "mirror.floor": "mirror.retired.throughput",
    "mirror.gate": "mirror.access.admission",
    "mirror.gossip_metrics": "mirror.observability.gossip_metrics",
    "mirror.hearsay": "mirror.cluster.tags",
    "mirror.hedge": "mirror.peers.hedging",
    "mirror.herd.attempt": "mirror.retired.attempt",
    "mirror.herd.early_claims": "mirror.retired.early_claims",
    "mirror.herd.expected": "mirror.retired.early_claims",
    "mirror.herd.led": "mirror.herd.leading",
    "mirror.herd.quest": "mirror.retired.attempt",
    "mirror.herd.roster": "mirror.cluster.roster",
    "mirror.herd.second_leader": "mirror.retired.second_leader",
    "mirror.herd.words": "mirror.herd.messages",
    "mirror.hosts": "mirror.runtimes.containerd",
    "mirror.hosts_toml": "mirror.runtimes.hosts_toml",
    "mirror.http_client": "mirror.content.http_response",
    "mirror.http_request": "mirror.registry.request",
    "mirror.http_server": "mirror.server.http_server",
    "mirror.image_builder": "mirror.demo.image_builder",
    "mirror.in_time": "mirror.retired.in_time",
    "mirror.intake": "mirror.content.socket_to_file",
    "mirror.journal": "mirror.observability.journal",
    "mirror.known_lists": "mirror.access.offline_listings",
    "mirror.kubernetes": "mirror.seeds.kubernetes",
    "mirror.lease": "mirror.seeds.lease",
    "mirror.listed": "mirror.content.manifest",
    "mirror.listings": "mirror.content.listings",
    "mirror.live": "mirror.live_settings",
    "mirror.load": "mirror.peers.headers",
    "mirror.local_api": "mirror.local_api.routes",
    "mirror.local_client": "mirror.local_api.client",
    "mirror.logs": "mirror.observability.logs",
    "mirror.metered": "mirror.upstream.source",
    "mirror.metrics": "mirror.observability.metrics",
    "mirror.movers": "mirror.server.sendfile",
    "mirror.options": "mirror.settings.options",
    "mirror.page_door": "mirror.page.token",
    "mirror.peer_client": "mirror.peers.client",
    "mirror.peer_connection": "mirror.peers.connection",
    "mirror.peer_mac": "mirror.peers.mac",
    "mirror.peer_tls": "mirror.peers.tls",
    "mirror.peers": "mirror.peers.source",
    "mirror.peers.comparison": "mirror.retired.comparison",
    "mirror.peers.piece_giver": "mirror.peers.piece_uploader",
    "mirror.peers.piece_taker": "mirror.peers.piece_downloader",
    "mirror.pieces": "mirror.content.pieces",
    "mirror.pipes": "mirror.retired.pipes",
    "mirror.policy": "mirror.access.policy",
    "mirror.registries": "mirror.upstream.endpoints",
    "mirror.registries_conf": "mirror.runtimes.podman",
    "mirror.registry": "mirror.registry.endpoints",
    "mirror.registry.at_hand": "mirror.retired.at_hand",
    "mirror.registry_ports": "mirror.settings.registry_ports",
    "mirror.registry_table": "mirror.settings.registry_table",
    "mirror.request_limits": "mirror.server.request_limits",
    "mirror.resuming": "mirror.content.resuming",
    "mirror.schema": "mirror.settings.schema",
    "mirror.server.in_time": "mirror.retired.in_time",
    "mirror.server.pipes": "mirror.retired.pipes",
    "mirror.settings": "mirror.settings.settings",
    "mirror.single_flight": "mirror.transfers.single_flight",
    "mirror.sizes": "mirror.content.expected_sizes",
    "mirror.source": "mirror.content.source",
    "mirror.spool": "mirror.transfers.spool",
    "mirror.stores.manifests_in_memory": "mirror.retired.manifests_in_memory",
    "mirror.suspicion": "mirror.peers.quarantine",
    "mirror.swarm.giving": "mirror.swarm.uploading",
    "mirror.swarm.taking": "mirror.swarm.downloading",
    "mirror.tags": "mirror.access.tags",
    "mirror.takeover": "mirror.runtimes.existing_hosts",
    "mirror.toml_lines": "mirror.settings.toml_lines",
    "mirror.trail": "mirror.content.trace",
    "mirror.transfer": "mirror.transfers.transfer",
    "mirror.transfers.straight": "mirror.retired.straight",
    "mirror.upload_rate": "mirror.peers.upload_rate",
    "mirror.upload_slots": "mirror.peers.upload_slots",
    "mirror.upstream": "mirror.upstream.source",
    "mirror.upstream.connection": "mirror.retired.registry_connection",
    "mirror.verified": "mirror.content.verification",
    "mirror.views": "mirror.local_api.views",
    "mirror.watchdog": "mirror.server.watchdog",
    "mirror.window": "mirror.transfers.spool_window",
    "mirror.zero_copy": "mirror.server.zero_copy",
}
"""Maps each module path of the releases before 0.4.0 to a later path, which may have moved again."""
MODULES: Final[Mapping[str, str]] = {
    **_MOVED_PACKAGES,
    **{
        f"{former}.{module.name}": f"{today}.{module.name}"
        for former, today in _MOVED_PACKAGES.items()
        for module in iter_modules([str(_ROOT.joinpath(*today.split(".")))])
    },
    **_MOVED_MODULES,
    **_EARLIER_MODULES,
}
"""Maps every former module or package path to its next path. Later tables override earlier ones."""

_ADAPTED: Final = (
    "mirror.authorization.Attesting",
    "mirror.intake.splice",
    "mirror.intake.write_all",
    "mirror.live.LiveObserver",
    "mirror.local_api.answer_node",
    "mirror.metered.Metered",
    "mirror.metrics.Metrics",
    "mirror.sizes.Sized",
    "mirror.suspicion.SuspicionObserver",
    "mirror.upstream.Upstream",
)
"""Former names that resolve to an adapter in `retired.first_release`."""
_OTHER_ARGUMENTS: Final = (
    "mirror.explain.Explainer",
    "mirror.herd.quest.Quest",
    "mirror.local_api.create_local_api",
    "mirror.peers.Peers",
    "mirror.source.FileBody",
    "mirror.source.Request",
    "mirror.suspicion.TrustedIndex",
    "mirror.takeover.host_files",
    "mirror.takeover.take_over",
    "mirror.trail.Answer",
)
"""Former names whose parameters have changed. They resolve to a wrapper in `retired.arguments`."""
_LIMITS: Final = (
    "mirror.registry.middleware.ADDRESSES_MAX",
    "mirror.registry.request.NAMES_MAX",
    "mirror.registry.request.OBJECTS_MAX",
    "mirror.registry.response.COPIED_BYTES_MAX",
    "mirror.server.sendfile.AHEAD_BYTES",
    "mirror.server.sendfile.GATHER_BYTES",
    "mirror.server.zero_copy.JOINED_BYTES_MAX",
    "mirror.stores.layout_files.PARSED_BYTES_MAX",
    "mirror.zero_copy.JUST_NOW_MS",
)
"""Former constants that the agent no longer uses. They resolve to `retired.limits`."""
NAMES: Final[Mapping[str, str]] = {
    "mirror.app.create_servers": "mirror.retired.servers.create_servers",
    "mirror.app.create_client_ports": "mirror.app.listeners.create_client_listeners",
    "mirror.app.create_peer_port": "mirror.app.listeners.create_peer_listener",
    "mirror.app.create_piece_giver": "mirror.app.listeners.create_piece_uploader",
    "mirror.app.hear_rules": "mirror.app.lifecycle.wait_for_rules",
    "mirror.app.is_here": "mirror.app.agent.has_image",
    "mirror.app.lead_to_page": "mirror.app.listeners.redirect_to_page",
    "mirror.app.may_prefetch": "mirror.app.listeners.proves_secret",
    "mirror.app.meaning": "mirror.app.agent.last_known_digest",
    "mirror.app.policy_in_force": "mirror.app.agent.effective_policy",
    "mirror.app.what_is_shown": "mirror.app.status.status_routes",
    "mirror.stores.containerd.pins.COLLECTING": "mirror.stores.containerd.pin_lease.COLLECTING",
    "mirror.stores.containerd.pins.LEASE": "mirror.stores.containerd.pin_lease.LEASE",
    **{
        f"mirror.app.{name}": f"mirror.app.{module}.{name}"
        for module, names in {
            "lifecycle": ("LISTING_S_MAX", "log", "at_most", "end_all", "exchange_rules", "prepare_loop"),
            "agent": ("Agent", "create_store", "open_store"),
            "sources": ("Sources", "create_sources"),
            "prefetch": ("create_automatic", "create_prefetching", "public_images"),
            "status": ("create_metrics_page", "own_problems", "probe_routes"),
            "membership": ("create_node", "gossip_config", "read_secret"),
            "listeners": ("create_page_server", "may_command_all"),
        }.items()
        for name in names
    },
    **{name: f"mirror.retired.limits.{name.rpartition('.')[2]}" for name in _LIMITS},
    **{name: f"mirror.retired.first_release.{name.rpartition('.')[2]}" for name in _ADAPTED},
    **{name: f"mirror.retired.arguments.{name.rpartition('.')[2]}" for name in _OTHER_ARGUMENTS},
    "mirror.belonging.Belonging": "mirror.access.provenance.Provenance",
    "mirror.bootstrap.Asked": "mirror.seeds.asked.Asked",
    "mirror.bootstrap.LeaseSeed": "mirror.seeds.lease_seed.LeaseSeed",
    **{f"mirror.bootstrap.{name}": f"mirror.seeds.page.{name}" for name in ("PAGE_BYTES_MAX", "PAGE_S_MAX", "Page")},
    "mirror.choice.Standing": "mirror.peers.ranking.PeerRanking",
    "mirror.cli.COMMANDS": "mirror.commands.every.COMMANDS",
    "mirror.commands.loading.cached_methods": "mirror.retired.loading.cached_methods",
    "mirror.content.gaps.open_rest": "mirror.retired.rest.open_rest",
    "mirror.content.cached_files.closed_on_failure": "mirror.stores.blob_files.closed_on_failure",
    "mirror.content.source.PromptSource": "mirror.retired.cached_objects.PromptSource",
    **{
        f"mirror.content.throughput.{name}": f"mirror.retired.throughput.{name}"
        for name in ("LOOKS", "LOOK_S", "RateJudge", "Rating", "SAMPLE_S", "TAKEN_S", "ThroughputWatch", "below_floor")
    },
    **{f"mirror.{module}.Facts": "mirror.retired.arguments.Facts" for module in ("doctor", "doctor.facts")},
    "mirror.doors.DoorObserver": "mirror.server.request_limits.RefusalObserver",
    "mirror.doors.LoopbackDoor": "mirror.registry.middleware.LoopbackMiddleware",
    "mirror.doors.PeerDoor": "mirror.registry.middleware.PeerMacMiddleware",
    "mirror.elements.Word": "mirror.cluster.keys.TagFact",
    "mirror.explain.Holders": "mirror.cluster.members.Index",
    "mirror.feed.Feed": "mirror.local_api.events.EventStream",
    "mirror.floor.Judge": "mirror.retired.throughput.RateJudge",
    "mirror.floor.Watch": "mirror.retired.throughput.ThroughputWatch",
    "mirror.gate.Gate": "mirror.access.admission.Admission",
    "mirror.hearsay.Hearsay": "mirror.cluster.tags.ClusterTags",
    **{
        f"mirror.herd.pace.{name}": f"mirror.retired.peer_limits.{name}"
        for name in ("AHEAD_BYTES", "FAIR_S", "SLOW_S", "TIMES")
    },
    **{
        f"mirror.herd.claims.{name}": f"mirror.retired.peer_limits.{name}"
        for name in ("ANSWER_S", "LATE_ANSWER_S", "SILENT_S")
    },
    **{
        f"mirror.herd.source.{name}": f"mirror.retired.attempt.{name}"
        for name in ("PAUSE_GROWTH", "PAUSE_S", "PAUSE_S_MAX", "ZONES_BARREN_S", "log")
    },
    "mirror.herd.source.pause_s": "mirror.herd.plan.pause_s",
    "mirror.herd.words.object_name": "mirror.cluster.keys.object_name",
    **{
        f"mirror.http_client.{name}": f"mirror.content.aiohttp_response.{name}"
        for name in ("CLIENT_ERRORS", "read_body")
    },
    **{
        f"mirror.{module}.{name}": f"mirror.retired.aiohttp_response.{name}"
        for module in ("http_client", "content.aiohttp_response")
        for name in ("ResponseBody", "SILENCE_S", "open_response", "timeout")
    },
    **{
        f"mirror.peers.connection.{name}": f"mirror.retired.peer_connection.{name}"
        for name in ("CHUNK_BYTES", "Connection", "PlainConnection", "READ_BYTES", "TlsConnection", "connect")
    },
    "mirror.hosts_toml.Made": "mirror.runtimes.hosts_toml.Created",
    "mirror.metered.AllRegistries": "mirror.retired.first_release.Attesting",
    "mirror.metrics.SuspicionObserver": "mirror.observability.metrics.QuarantineObserver",
    "mirror.page_door.TokenDoor": "mirror.page.token.TokenMiddleware",
    "mirror.peer_client.Answer": "mirror.peers.client.PeerResponse",
    "mirror.peer_mac.HEADER": "mirror.peers.headers.MAC_HEADER",
    "mirror.peers.Index": "mirror.cluster.members.Index",
    "mirror.peers.piece_giver.PieceGiver": "mirror.peers.piece_uploader.PieceUploader",
    "mirror.peers.piece_taker.PieceTaker": "mirror.peers.piece_downloader.PieceDownloader",
    "mirror.peers.paths.Answer": "mirror.retired.protocols.Answer",
    **{f"mirror.released.{name}": f"mirror.compat.former_paths.{name}" for name in ("MODULES", "NAMES")},
    "mirror.settings.settings.read_addresses": "mirror.core.options.read_addresses",
    "mirror.registries.Taken": "mirror.upstream.endpoints.ExistingHosts",
    "mirror.registry.middleware.is_for_this_machine": "mirror.retired.at_hand.is_for_this_machine",
    "mirror.registry.request.READ": "mirror.retired.at_hand.READ",
    "mirror.request_limits.ConnectionObserver": "mirror.server.request_limits.RefusalObserver",
    **{
        f"mirror.server.sendfile.{name}": f"mirror.retired.movers.{name}"
        for name in ("FileMover", "Mover", "SocketMover")
    },
    "mirror.server.zero_copy.UNSENT_BYTES_MAX": "mirror.server.sendfile.UNSENT_BYTES_MAX",
    **{f"mirror.server.zero_copy.{name}": f"mirror.retired.at_hand.{name}" for name in ("FindAnswer", "ReadyAnswer")},
    **{
        f"mirror.stores.containerd.client.{name}": f"mirror.stores.containerd.connection.{name}"
        for name in ("Absence", "RETRY_S_MAX", "RETRY_S_MIN")
    },
    **{
        f"mirror.stores.containerd.unpinned.{name}": f"mirror.stores.containerd.discards.{name}"
        for name in ("MANIFEST_BYTES_MAX", "RECENT_S", "SETTLE_S", "VANISHED_MAX")
    },
    "mirror.stores.containerd.names.Meaning": "mirror.stores.tags.TagRecord",
    "mirror.stores.containerd.names.difference": "mirror.stores.tags.changes",
    "mirror.suspicion.Index": "mirror.cluster.members.Index",
    "mirror.suspicion.Suspicion": "mirror.peers.quarantine.Quarantine",
    "mirror.swarm.giving.GIVES": "mirror.swarm.uploading.UPLOADS_MAX",
    "mirror.swarm.giving.Gift": "mirror.swarm.uploading.Upload",
    "mirror.swarm.giving.Giver": "mirror.swarm.uploading.Uploader",
    "mirror.swarm.taking.TAKES": "mirror.swarm.downloading.DOWNLOADS_MAX",
    "mirror.swarm.taking.Taker": "mirror.swarm.downloading.Downloader",
    "mirror.trail.ID_HEADER": "mirror.peers.headers.ID_HEADER",
    "mirror.trail.MEMBER_CHARACTERS_MAX": "mirror.peers.headers.MEMBER_CHARACTERS_MAX",
    "mirror.trail.READER_HEADER": "mirror.peers.headers.READER_HEADER",
    "mirror.trail.Trail": "mirror.content.trace.RequestTrace",
    **{
        f"mirror.upstream.{name}": f"mirror.upstream.refusals.{name}"
        for name in ("REFUSAL_BYTES_MAX", "RELAYED_HEADERS", "RETRY_S", "RETRY_S_MAX")
    },
    "mirror.access.tags.BUDGET_S": "mirror.upstream.health.WAIT_S",
    "mirror.upstream.connecting.Connector": "mirror.retired.registry_connection.Connector",
    "mirror.upload_slots.RAISE_S": "mirror.peers.upload_slots.WAIT_S",
    "mirror.upstream.REDIRECTS_MAX": "mirror.upstream.client.REDIRECTS_MAX",
    **{f"mirror.{module}.Bell": "mirror.retired.bell.Bell" for module in ("transfer", "transfers.transfer")},
    "mirror.trail.read_member": "mirror.peers.headers.read_member",
    **{f"mirror.transfer.{name}": f"mirror.transfers.writer.{name}" for name in ("END_S", "GATHERED_BYTES_MAX")},
}
"""Maps the former dotted path of a class, function or constant to its replacement.

A name needs a row only if it was renamed or has left its module.
"""
