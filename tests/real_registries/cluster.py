"""Three nodes in front of a real server, and the rules by which their pulls are judged.

The *holder* has pulled each image while all was well. The *puller* has a new agent and no image. The *judge* has
neither. A *setup* is one way to pull one image, and `Cluster.compare` tries all setups during one event:

1. What the judge gets, the puller gets at its first attempt.
2. What a working server refuses, fails at every attempt.
3. In an outage, the puller gets the last known image. Its first attempt may fail.
4. If a rule is the documented remedy for a refusal, the puller gets the last known image with that rule.
"""

import asyncio
import json
import re
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.integration.agents import COMMAND, ROUTER_PORT, Agent, all_agree, all_joined, all_see, all_see_tag
from tests.lab import PullError
from tests.lab.api.cri_pb2 import ImageSpec, RemoveImageRequest, RemoveImageResponse
from tests.lab.process import CommandError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from pathlib import Path

    from tests.lab import Image, Node
    from tests.lab.node import Client
    from tests.real_registries.servers import Authority, Origin, Server

KEEP_DELETED, KEEP_REFUSED = 'deleted = "keep"', 'refused = "keep"'

JUDGE_TIMEOUT_S = 45.0
"""The judge's timeout exceeds the 30 seconds after which zot and Go's dialer give up on a silent host."""
PULL_TIMEOUT_S = 140.0
"""It leaves the agent the time to find that a cache and its registry both hang."""
SLOW_S = 8.0
"""A slow answer's delay: longer than errors must last in an outage, and well below the wait for a hung server."""
ATTEMPTS, BACK_OFF_S = 2, 10.0
"""A kubelet waits this long before its second attempt."""


@dataclass(frozen=True)
class Setup:
    """`name` is what a pod asks for, and `image` is what the holder got for it.

    `secret` is the pod's pull secret. `node_login` is a login that only the judge's runtime and the agents have.
    """

    label: str
    name: str
    image: Image
    secret: tuple[str, str] | None = None
    node_login: tuple[str, str] | None = None
    via: Client = "cri"

    @property
    def image_id(self) -> str:
        """The digest of the config. Unlike that of the index, it survives a cache that leaves out platforms."""
        return self.image._document(self.image.manifest())["config"]["digest"]


@dataclass(frozen=True)
class Result:
    """The end of a node's attempts: the id of an image, or an error."""

    image_id: str | None
    error: str
    attempts: int
    seconds: float

    def __str__(self) -> str:
        if not self.image_id:
            return "hangs" if "Deadline Exceeded" in self.error else "fails"
        return f"{self.seconds:.0f}s" + "*" * (self.attempts - 1)


class Cluster:
    """`report` receives a row of the table: the server's title, the event, and the text of each setup's cell."""

    def __init__(self, server: Server, origin: Origin, code: Path, report: Callable[[str, str, dict], None]) -> None:
        self.server, self.origin = server, origin
        self.setups: list[Setup] = []
        self._code, self._report = code, report
        self._rules = server.authority.lab.directory / "rules.toml"

    async def start(
        self, authority: Authority, mirror_path: str = "", flags: Sequence[str | Path] = (), pullers: int = 1
    ) -> None:
        """Start the nodes. Their hosts.toml lists the server before the origin, which a firewall hides from them.

        Further `pullers` serve for rollouts. `compare` uses only the first.
        """
        nodes = [await authority.add_machine() for _ in range(pullers + 2)]
        self.holder, *self.pullers, self.judge = nodes
        self.puller = self.pullers[0]
        mirror = f'[host."{self.server.url}{mirror_path}"]\ncapabilities = ["pull", "resolve"]\n'
        mirror += "override_path = true\n" if mirror_path else ""
        for node in nodes:
            node.add_registry(self.server.name, self.server.url)
            shutil.rmtree(node.certs_d / self.server.name)  # only podman needs the entry
            (directory := node.certs_d / self.origin.name).mkdir()
            (directory / "hosts.toml").write_text(f'server = "{self.origin.url}"\n{mirror}')
        await asyncio.gather(self.origin.admit_only(self.server), *(node.start() for node in nodes))
        self.agents = []
        for node in (self.holder, *self.pullers):
            places = ("--registries-dir", node.certs_d, "--registries-conf", node.registries_conf)
            extra = (*places, "--config", self._rules, "--spool-dir", node.directory / "spool", "--grace-s", "1")
            self.agents.append(Agent(node, f"{self.holder.address}:{ROUTER_PORT}", (), (*extra, *flags), self._code))
        await self.renew()
        for agent in self.agents:
            await agent.configure_containerd()

    async def hold(self, *setups: Setup) -> None:
        """Let the holder pull the setups' images. `compare` tries them from now on."""
        await asyncio.gather(*(self.holder.pull(each.name, auth=each.secret) for each in setups))
        self.setups += setups
        await self._await_gossip()

    async def renew(self, rule: str = "") -> None:
        """Empty the pullers and the judge, and start new agents that have this rule for all registries."""
        self._rules.write_text(f'[registries."*"]\n{rule}\n' if rule else "")
        await asyncio.gather(*(self.empty(node) for node in (*self.pullers, self.judge)))
        await asyncio.gather(*(agent.update(self._code) for agent in self.agents))
        await all_joined(self.agents)
        await self._await_gossip()

    async def compare(
        self,
        event: str,
        *,
        lost: Collection[str] = (),
        refused: Collection[str] = (),
        either: Collection[str] = (),
        uncovered: Collection[str] = (),
        rule: str = "",
        only: Collection[str] = (),
        timeout_s: float = 0,
    ) -> dict[str, Result]:
        """Pull all setups, or `only` some, on the judge and the puller. Report the row, and assert the rules.

        The judge must fail for the labels in `lost`, which have an outage, and for those in `refused`. It may fail for
        those in `either`, where its result depends on the server's timers. It must get all others.
        The labels in `uncovered` meet a known limit, so the puller may fail where the judge does.
        Returns the judge's results by label.
        """
        setups = [each for each in self.setups if not only or each.label in only]
        judged, pulled = await asyncio.gather(
            *(self.pull(node, setups, timeout_s) for node in (self.judge, self.puller))
        )
        cells = {each.label: f"{judged[each.label]} / {pulled[each.label]}" for each in setups}
        faults = {}
        for each in setups:
            judge, puller, label = judged[each.label], pulled[each.label], each.label
            if label not in either and bool(judge.image_id) == (label in lost or label in refused):
                faults[label] = f"the event is not what the test says, for the judge has {judge!r}"
            elif label in uncovered and not judge.image_id and not puller.image_id:
                continue
            elif fault := _broken_rule(each, judge, puller, is_refused=label in refused):
                faults[label] = f"{fault}: {puller!r}"
        if rule:
            await self.renew(rule)
            kept = [each for each in setups if each.label in refused]
            results = await self.pull(self.puller, kept)
            for each in kept:
                cells[each.label] += f" / {results[each.label]}"
                if results[each.label].image_id != each.image_id:
                    faults.setdefault(each.label, f"{rule} does not help: {results[each.label]!r}")
        cells = {label: text + " WRONG" * (label in faults) for label, text in cells.items()}
        if uncovered:
            event += " (a limit)"
        self._report(self.server.title, f"{event} [{rule}]" if rule else event, cells)
        assert not faults, "\n".join(f"{label}: {fault}" for label, fault in faults.items())
        return judged

    async def pull(self, node: Node, setups: Sequence[Setup], timeout_s: float = 0) -> dict[str, Result]:
        """Pull these setups at the same time, and return the results by label. The judge has one attempt."""
        results = await asyncio.gather(*(self._attempts(node, each, timeout_s) for each in setups))
        return {each.label: result for each, result in zip(setups, results, strict=True)}

    async def move_tags_while_slow(self, event: str, repositories: Mapping[str, str]) -> None:
        """Move the origin's tags for these labels, and compare while the origin needs `SLOW_S` to answer."""
        new = {label: await self.origin.publish(name, index=False) for label, name in repositories.items()}
        async with asyncio.TaskGroup() as group, self.origin.frozen("registry"):
            comparing = group.create_task(self.compare(event, only=new))
            await asyncio.sleep(SLOW_S)
        for label, judged in comparing.result().items():
            assert judged.image_id == Setup(label, "", new[label]).image_id, "the cache itself serves the old image"

    async def command(self, *arguments: str) -> str:
        """Run a `skvaller` command of the agents' version on the puller. Raises `CommandError`."""
        environment = {"PYTHONPATH": str(self._code), "PYTHONSAFEPATH": "1"}
        return await self.puller.run(*COMMAND, *arguments, environment=environment)

    async def check_cover(self) -> None:
        """Run the outage check for all setups. Raises `CommandError` unless it is green."""
        await self.command("images", "--at-risk", *(each.name for each in self.setups))

    async def warnings(self) -> list[str]:
        """The warnings of `skvaller status`."""
        return [line for line in (await self.command("status")).splitlines() if line.startswith("warning:")]

    async def empty(self, node: Node) -> None:
        """Remove all images from a node, and what failed pulls have left there."""
        for image_id in set((await node.images()).values()):
            await node.cri("RemoveImage", RemoveImageRequest(image=ImageSpec(image=image_id)), RemoveImageResponse)
        if node.content():
            for lease in (await node.ctr("leases", "list", "--quiet")).split():
                with suppress(CommandError):  # its owner has just removed it
                    await node.ctr("leases", "rm", lease)
            await node.collect_garbage()
        assert not node.content(), "the next pull must ask for every object"
        if (node.directory / "podman").exists():
            await _podman(node, "rmi", "--all", "--force")

    async def _await_gossip(self) -> None:
        for each in self.setups:
            await all_see(self.agents[1:], each.image.layers(), self.holder.name, only=False)
            await all_see_tag(self.agents[1:], each.name, each.image.root.digest)
        await all_agree(self.agents)

    async def _attempts(self, node: Node, setup: Setup, timeout_s: float) -> Result:
        is_judge, began = node is self.judge, time.monotonic()
        login = setup.secret or (setup.node_login if is_judge else None)
        timeout_s = timeout_s or (JUDGE_TIMEOUT_S if is_judge else PULL_TIMEOUT_S)
        for attempt in range(1, 2 if is_judge else ATTEMPTS + 1):
            await asyncio.sleep(BACK_OFF_S * (attempt - 1))
            try:
                await node.pull(setup.name, setup.via, login, timeout_s)
            except PullError as failure:
                error = str(failure)
            else:
                return Result(await _image_id(node, setup), "", attempt, time.monotonic() - began)
        return Result(None, error, attempt, time.monotonic() - began)


def _broken_rule(setup: Setup, judge: Result, puller: Result, *, is_refused: bool) -> str | None:
    if judge.image_id:
        is_same = puller.image_id == judge.image_id and puller.attempts == 1
        return None if is_same else f"the judge gets {judge.image_id}, and the puller's first attempt does not"
    if is_refused:
        return "the server refuses the image, and the puller gets it" if puller.image_id else None
    return None if puller.image_id == setup.image_id else "the puller does not get the last known image"


async def _image_id(node: Node, setup: Setup) -> str:
    if setup.via == "cri":
        name = re.sub(r":[^:/]+@", "@", setup.name)  # the runtime drops a tag that comes with a digest
        return (await node.images())[name]
    [image] = json.loads(await _podman(node, "image", "inspect", setup.name))
    return f"sha256:{image['Id']}"


async def _podman(node: Node, *arguments: str) -> str:
    storage = node.directory / "podman"
    return await node.run("podman", f"--root={storage}/root", f"--runroot={storage}/run", *arguments)
