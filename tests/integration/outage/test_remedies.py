"""Each cause of a missing copy fails the check with its own remedy, and the check passes once that is applied.

The agent keeps its long pauses after a failure, so a remedy cannot pass merely because the agent tries again.
"""

import asyncio
import json
import re
from contextlib import AsyncExitStack

import pytest
from aiohttp import web

from mirror.admin.coverage.causes import Cause
from mirror.admin.coverage.verdict import exit_code
from mirror.commands.running_images import risk_lines
from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.integration.impatient import IMPATIENT
from tests.lab.disk import fill_disk, mount_disk
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.process import CommandError
from tests.lab.registry import Login
from tests.support.workload_lists import write_list
from tests.waiting import until

pytestmark = pytest.mark.timeout(900)

DISK_BYTES = 100_000_000


class Site:
    """One lasting node that discards layers, a public registry (`hub`) and a `private` one."""

    async def open(self, lab, stack, disk=(DISK_BYTES, "ext4")):
        self.lab, self.stack = lab, stack
        self.hub = await stack.enter_async_context(HostedRegistry.open(lab))
        self.private = await lab.add_registry("private.test", Login(*LOGIN))
        self.answers, self.headers, serve = {}, {}, self.hub.front.handle

        async def handle(request, served):
            response = await serve(request, served)
            for part, answer in self.answers.items():
                if part in request.path and response.status != 401:
                    return web.Response(**answer)
            response.headers.update(self.headers)
            return response

        self.hub.front.handle = handle
        [self.node] = await lab.add_machines(1)
        await mount_disk(self.node.root, *disk)
        await self.hub.connect(self.node)
        self.node.configure(discard_unpacked_layers=True)
        await self.node.start()
        self.workloads, self.config = lab.directory / "workloads.json", lab.directory / "skvaller.toml"
        self.config.touch()
        self.flags = ["--prefetch-copies=1", f"--prefetch-copies-nodes={self.node.name}", "--disk-free-min=10%"]
        self.flags += [f"--prefetch-workloads-file={self.workloads}", f"--config={self.config}"]
        self.agent = await self.start(self.node)

    async def start(self, node, *flags):
        seed = f"{self.node.address}:{ROUTER_PORT}"
        agent = Agent(node, seed, [self.hub, self.private], [*self.flags, *flags], within=IMPATIENT)
        await agent.start()
        await agent.configure_containerd()
        return agent

    async def restart(self, *flags):
        """Change settings as Helm does."""
        self.flags += flags
        await self.agent.process.stop()
        self.agent = await self.start(self.node)

    def log_in(self, password=LOGIN[1]):
        logins = self.lab.directory / "logins.json"
        logins.write_text(
            json.dumps({"auths": {f"{self.private.address}/team": {"username": LOGIN[0], "password": password}}})
        )
        return f"--registry-auth-file={logins}"

    async def report(self, is_ready):
        async def ready():
            await asyncio.sleep(0.2)
            report = await self.agent.ask("running")
            return is_ready(report) and report

        try:
            return await until(ready, 60)
        except TimeoutError:
            pytest.fail(json.dumps(await self.agent.ask("running")))


@pytest.fixture
async def site(lab):
    async with AsyncExitStack() as stack:
        await (site := Site()).open(lab, stack)
        yield site


# A story produces its cause and yields the image's name. It then does what the remedy says.


async def missing_tag(site):
    yield "registry.test/team/missing:1"
    await site.hub.publish("team/missing:1", [1000])


async def preloaded_image(site):
    await publish_pause(site.hub, site.lab.directory / "pause")
    image = await site.hub.publish("team/preloaded:1", [1000])
    await site.node.pull(image.name)
    site.answers["/preloaded/"] = {"status": 404}
    await site.node.ctr("content", "rm", *map(str, image.layers()))
    await create_container(site.node, await site.stack.enter_async_context(pod(site.node, "a")), image.name)
    yield image.name
    site.config.write_text('[registries."registry.test"]\nexclude = ["team/preloaded:1"]\n')


async def no_login(site):
    yield (name := (await site.private.publish("team/secret:1", [1000])).name)
    await site.restart(site.log_in().replace("--registry-", "--prefetch-"))
    await site.report(lambda report: any(row["cause"] == "secret_unseen" for row in report["images"]))
    await site.node.pull(name, auth=LOGIN)


async def pull_limit(site):
    site.headers = {"RateLimit-Limit": "100;w=21600", "RateLimit-Remaining": "50;w=21600"}
    yield (await site.hub.publish("team/limited:1", [1000])).name
    site.headers["RateLimit-Remaining"] = "100;w=21600"


async def invalid_manifest(site):
    site.answers["/broken/"] = {
        "body": b'{"schemaVersion": 2, "manifests": 1}',
        "content_type": "application/vnd.oci.image.index.v1+json",
    }
    yield "registry.test/team/broken:1"
    assert "team/broken" in site.agent.process.log()
    del site.answers["/broken/"]
    await site.hub.publish("team/broken:1", [1000])


async def full_disk(site):
    fill_disk(site.node.root, 87)
    yield (await site.hub.publish("team/medium:1", [DISK_BYTES // 20])).name
    (site.node.root / "ballast").unlink()


async def outage(site):
    image = await site.private.publish("team/secret:2", [1000])  # `no_login` has left a grant for this repository
    with site.private.refusing(503, {}):
        yield image.name


async def large_image(site):
    yield (await site.hub.publish("team/large:1", [DISK_BYTES * 3 // 10])).name
    await site.restart("--containerd-pin-bytes-max=50%")


async def lasting_node_without_copies(site):
    [node] = await site.lab.add_nodes(1)
    await site.restart(f"--prefetch-copies-nodes={node.name}")
    lasting = await site.start(node, "--prefetch-copies=0")
    await all_joined([site.agent, lasting])
    yield (await site.hub.publish("team/small:1", [1000])).name
    await lasting.process.stop()
    await site.start(node, "--disk-free-min=0")
    await site.report(lambda report: any(each["allowed_bytes"].get(node.name) for each in report["space"]))


TABLE = [
    (Cause.NOT_FOUND, missing_tag, "push it again"),
    (Cause.NOT_FOUND, preloaded_image, "add it to the rule `exclude`"),
    (Cause.REFUSED, no_login, "credentials in prefetch_auth_file"),
    (Cause.PULL_LIMIT, pull_limit, "Wait until the limit recovers"),
    (Cause.FAILED, invalid_manifest, "Correct the error that the agent's log there names"),
    (Cause.DISK_FULL, full_disk, "Free or add disk space there.* to 75 and .* to 70"),
    (Cause.UNAVAILABLE, outage, "Wait until the registry answers"),
    (Cause.PIN_LIMIT, large_image, "Raise containerd_pin_bytes_max, for example to 50%"),
    (Cause.NO_NODE, lasting_node_without_copies, "set prefetch_copies there"),
]


async def test_each_printed_remedy_makes_the_check_pass(site):
    # The first exception fails no check. The second needs four agents, so tests/unit/push/test_lasting.py has it.
    assert {cause for cause, _, _ in TABLE} == set(Cause) - {Cause.OTHER_PLATFORM, Cause.DECLINED}
    foreign = await site.hub._registry.publish("team/mainframe:1", [1000], ["s390x", "ppc64le"])
    for cause, story, advice in TABLE:
        name = await anext(steps := story(site))
        write_list(site.workloads, [name, foreign.name])
        report = await site.report(
            lambda report, name=name: any(r["cause"] and r["name"] == name for r in report["images"])
        )
        [row] = [each for each in report["images"] if each["name"] == name]
        printed = "\n".join(risk_lines(report | {"images": [row]}))
        assert (exit_code(report), row["cause"]) == (1, cause), printed
        assert {each for each, _, text in TABLE if re.search(text, printed) and "exclude" not in text} == {cause}
        assert re.search(advice, printed)

        await anext(steps, None)
        if "`skvaller prefetch --restore IMAGE`" in printed and story is not preloaded_image:
            await site.agent.command("prefetch", "--restore", name, f"--secret-file={site.node.directory}/secret")
        report = await site.report(lambda report: exit_code(report) == 0)
        assert report["covered"] == (story is not preloaded_image)
    assert f"platform are not checked: {foreign.name}" in await site.agent.command("images", "--at-risk")


async def test_asking_the_registries_names_a_deleted_tag_without_a_pull_and_moves_no_tag(site):
    await site.restart(site.log_in())
    names = ("deleted", "moved", "forbidden", "earlier")
    deleted, moved, forbidden, earlier = [await site.hub.publish(f"team/{each}:1", [1000]) for each in names]
    private = await site.private.publish("team/secret:1", [1000])
    write_list(site.workloads, [each.name for each in (deleted, moved, forbidden, private)], [earlier.name])
    await site.report(lambda report: report["covered"] == 5 and not exit_code(report))
    await site.hub.publish("team/moved:1", [1000])
    for name, status in (("deleted", 404), ("earlier", 404), ("forbidden", 403)):
        site.answers[f"/{name}/manifests/1"] = {"status": status, "body": b"{}", "content_type": "application/json"}
    site.hub.forget()

    printed = await site.agent.command("images", "--at-risk", "--ask-registries")
    assert re.search(f'answers 404.*\n  {deleted.name}\n  > .*deleted = "keep"', printed)
    assert re.search(f"did not confirm.*\n  {forbidden.name}\n\nThe registries confirmed 2 needed images", printed)
    assert {each.method for each in site.hub.front.requests if "/manifests/" in each.path} == {"HEAD"}
    site.hub.forget()
    rows = (await site.agent.ask("running?registries"))["images"]
    assert not site.hub.front.requests, "a client cannot make the agent repeat its requests"
    assert [row["resolves_to"] for row in rows if row["name"] == moved.name] == [str(moved.root.digest)]

    site.config.write_text('[registries."registry.test"]\ndeleted = "keep"\n')
    await site.restart()
    await site.report(lambda report: not exit_code(report))
    await site.node.pull(deleted.name)
    assert deleted.pinned in await site.node.images()


async def test_the_check_and_the_log_name_a_refused_login_and_a_corrected_one_is_tried_without_a_command(site):
    names = ("running", "listed", "configured")
    running, listed, configured = [await site.private.publish(f"team/{each}:1", [1000]) for each in names]
    await publish_pause(site.hub, site.lab.directory / "pause")
    await site.node.pull(running.name, auth=LOGIN)
    await site.agent.process.stop()
    await site.node.ctr("content", "rm", *map(str, running.layers()))
    await create_container(site.node, await site.stack.enter_async_context(pod(site.node, "a")), running.name)
    write_list(site.workloads, [listed.name])
    await site.restart(site.log_in("expired"), f"--prefetch-images={configured.name}")

    await site.report(lambda report: [row["cause"] for row in report["images"]] == [Cause.REFUSED] * 2)
    await until(lambda: f"{configured.name} is not prefetched" in site.agent.process.log(), 60)
    with pytest.raises(CommandError, match=r"(?s)Could not restore.*the registry refuses"):
        await site.agent.command("prefetch", "--restore", running.name, f"--secret-file={site.node.directory}/secret")
    await asyncio.sleep(3)  # some counts of the copies
    printed = "\n".join(risk_lines(await site.agent.ask("running")))
    assert printed.count("refuses the agents' credentials") == 2, printed
    assert not re.search("needs credentials|disk space", printed)
    assert (
        "no spare copy: the registry refuses the agent's credentials in registry_auth_file" in site.agent.process.log()
    )
    assert "without credentials" not in site.agent.process.log()

    site.log_in()
    await site.report(lambda report: report["covered"] == 2 and not exit_code(report))
    await until(lambda: f"{configured.name} was prefetched" in site.agent.process.log(), 60)


@pytest.mark.release
async def test_the_check_says_that_the_margin_of_xfs_is_why_a_copy_does_not_fit(lab):
    async with AsyncExitStack() as stack:
        await (site := Site()).open(lab, stack, (2**29, "xfs"))
        fill_disk(site.node.root, 78)
        write_list(site.workloads, [(await site.hub.publish("team/medium:1", [28_000_000])).name])
        report = await site.report(lambda report: any(row["cause"] == Cause.DISK_FULL for row in report["images"]))
        [space] = report["space"]
        assert space["allowed_bytes"][site.node.name] > 28_000_000
        assert f"A copy on {site.node.name} needs more than its size, because on XFS" in space["summary"]
