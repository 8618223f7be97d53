"""Many jobs at once on the ordinary cluster: every job that succeeds without the mirror succeeds with it."""

import asyncio
import base64
import itertools
import json
import re
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.core.oci import ACCEPT
from tests.integration.agents import CLIENT_PORT, MIRROR_PORT, ROOT, ROUTER_PORT, Agent, all_agree
from tests.integration.ordinary import OrdinaryCluster, ordinary_cluster
from tests.lab import Image, Lab, Node
from tests.lab.disk import fill_disk, mount_disk
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.failing_server import Served
from tests.lab.hosted_registry import AS_AGENT, LOGIN, HostedRegistry
from tests.lab.process import CommandError

LAYERS = [10_000, 300_000, 300_000, 1_000_000, 1_000_000, 9_000_000]
MEMORY_LIMIT_KIB = 512 * 1024
AUTH = {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}

pytestmark = pytest.mark.timeout(900)


class PullLimit:
    """While it `is_reached`, the registry refuses anonymous GETs of manifests, as Docker Hub does."""

    def __init__(self, hub: HostedRegistry) -> None:
        self.is_reached, paid = False, set()
        issue, serve = hub.tokens.handle, hub.front.handle

        async def token(request, served):
            response = await issue(request, served)
            if "Authorization" in request.headers or request.method == "POST":
                paid.add(f"Bearer {json.loads(response.text)['token']}")
            return response

        async def api(request, served):
            response = await serve(request, served)
            is_pull = (request.method, response.status) == ("GET", 200) and "/manifests/" in request.path
            if self.is_reached and is_pull and request.headers["Authorization"] not in paid:
                return web.json_response({"errors": [{"code": "TOOMANYREQUESTS", "message": "limit"}]}, status=429)
            return response

        hub.tokens.handle, hub.front.handle = token, api


class Jobs:
    """A job agent in the cluster, and the pods of its jobs. Each job has a paid login unless it is `anonymous`."""

    def __init__(self, cluster: OrdinaryCluster) -> None:
        self.cluster, self.hub, self.limit = cluster, cluster.registry, PullLimit(cluster.registry)
        self.directory, self.dockers = cluster.lab.directory, []
        self.agents_login = self.directory / "agent.json"

    async def start(self, addresses: int, disk_percent: int = 50) -> None:
        pod, *self.pods = pods = await self.cluster.lab.add_machines(1 + addresses)
        await asyncio.gather(*map(self.hub.connect, pods))
        await mount_disk(pod.root, 100 * 2**30)
        fill_disk(pod.root, disk_percent)
        self.agents_login.write_text('{"auths": {}}')
        flags = (
            *("--store=oci-layout", f"--layout-dir={pod.root}/images", f"--spool-dir={pod.root}/spool"),
            *("--job-registries=docker.io", f"--job-auth-file={self.agents_login}"),
        )
        in_pod = ("env", f"KUBERNETES_SERVICE_HOST={pod.address}", *AS_AGENT)
        self.agent = Agent(pod, f"{self.cluster.nodes[0].address}:{ROUTER_PORT}", [self.hub], flags, within=in_pod)
        await self.agent.start()
        await all_agree([*self.cluster.agents, self.agent])

        self.mirror, hub = f"{pod.address}:{MIRROR_PORT}", self.hub.url.removeprefix("https://")
        [text] = re.findall(
            r"\[\[registry]].*?(?=```)", (ROOT / "docs" / "guides" / "ci-jobs.md").read_text(), re.DOTALL
        )
        assert text.count('location = "docker.io"') == 1
        text = text.replace('location = "docker.io"', f'prefix = "docker.io"\nlocation = "{hub}"')
        (self.directory / "registries.conf").write_text(text.replace("skvaller-jobs.skvaller.svc", pod.address))
        (self.directory / "job.json").write_text(json.dumps({"auths": {hub: AUTH}}))

    async def start_dockers(self, stack: AsyncExitStack) -> None:
        """One engine for each image store. Docker Hub's names lead to the cluster's registry."""
        lab = self.cluster.lab

        async def forward(request):
            return await self.hub.front.handle(request, Served(request.method, request.path, "", ("", 0), False))

        plain = await stack.enter_async_context(RawTestServer(forward, host=lab.gateway))
        trusted = await stack.enter_async_context(
            docker_hub(lab, SimpleNamespace(address=f"{plain.host}:{plain.port}"))
        )
        trusted.write_text(trusted.read_text() + self.hub.ca_file.read_text())
        settings = {"registry-mirrors": [f"http://{self.mirror}"], "insecure-registries": [self.mirror]}
        for pod, engine in zip([self.pods[0], *await lab.add_machines(1)], (CONTAINERD_STORE, CLASSIC), strict=True):
            docker = await stack.enter_async_context(docker_host(pod, engine, settings, trusted))
            await docker.run(f"echo {LOGIN[1]} | docker login -u {LOGIN[0]} --password-stdin")
            self.dockers.append(docker)

    async def pull(self, image: Image, count: int, *, anonymous: bool = False) -> None:
        """Run `count` jobs at once, each with an empty store."""

        async def skopeo(number: int, pod: Node) -> None:
            target = pod.directory / f"job-{number}"
            login = "--src-no-creds" if anonymous else f"--authfile={self.directory}/job.json"
            options = ("--insecure-policy", f"--registries-conf={self.directory}/registries.conf")
            await pod.run("skopeo", *options, "copy", "-q", login, f"docker://{image.name}", f"dir:{target}")
            assert all((target / layer.hex).exists() for layer in image.layers())
            shutil.rmtree(target)

        async def docker(machine) -> None:
            pull = f"docker {'--config /tmp/empty' * anonymous} pull {image.name}"
            assert str(image.root.digest) in await machine.run(f"{pull} && docker system prune --all --force")

        self.hub.forget()
        skopeos = map(skopeo, range(count - len(self.dockers)), itertools.cycle(self.pods))
        await asyncio.gather(*skopeos, *map(docker, self.dockers))

    async def ask(self, path: str, method: str = "GET") -> tuple[int, str]:
        async with aiohttp.request(method, f"http://{self.mirror}/v2/{path}", headers={"Accept": ACCEPT}) as response:
            return response.status, response.reason


@pytest.mark.parametrize(
    ("count", "addresses"),
    [(10, 1), pytest.param(40, 1, marks=pytest.mark.release), pytest.param(40, 38, marks=pytest.mark.release)],
)
async def test_all_jobs_succeed_with_a_cold_cache_and_at_the_pull_limit(lab: Lab, count: int, addresses: int) -> None:
    async with ordinary_cluster(lab, 1, registry_name="docker.io") as cluster, AsyncExitStack() as stack:
        jobs, hub = Jobs(cluster), cluster.registry
        await jobs.start(addresses)
        if count == 40:
            await jobs.start_dockers(stack)

        cold = await hub.publish("library/base:v1", LAYERS)
        await jobs.pull(cold, count)
        assert 1 <= hub.copies(cold) < 1.05
        missed = await jobs.agent.metric("skvaller_content_bytes_total", face="client", source="upstream")
        assert missed == pytest.approx(cold.size(), abs=9000)
        # A confirmation and a download for each object, and another request to confirm a tiny one. Each job's tag is
        # looked up too. Docker also fetches the attestation, which has three objects.
        objects = len(LAYERS) + 3 + 3 * bool(jobs.dockers)
        assert sum("sha256:" in each.path for each in hub.front.requests) <= 3 * objects
        assert sum(each.from_agent for each in hub.tokens.requests) < 10

        jobs.limit.is_reached = True
        await jobs.pull(cold, count, anonymous=True)
        assert hub.copies(cold) == 0
        moved = await hub.publish("library/base:v1", LAYERS)
        await jobs.pull(moved, count)
        assert "toomanyrequests" in (await jobs.ask("library/base/manifests/v1?ns=docker.io", "HEAD"))[1]

        jobs.agents_login.write_text(json.dumps({"auths": {"https://index.docker.io/v1/": AUTH}}))
        new = await hub.publish("library/new:v1", LAYERS)
        await jobs.pull(new, count, anonymous=True)
        assert 1 <= hub.copies(new) < 1.05

        await assert_private_images_stay_private(jobs)
        [peak_kib] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{jobs.agent.process.pid}/status").read_text())
        assert int(peak_kib) < MEMORY_LIMIT_KIB / 2
        log = jobs.agent.process.log()
        assert f"port {MIRROR_PORT}" in log
        assert "Invalid HTTP request" not in log


async def assert_private_images_stay_private(jobs: Jobs) -> None:
    """The agent's account can read this image, and a node has it. Only jobs with their own login get it."""
    image = await jobs.hub.publish("team/private:v1")
    jobs.hub.hide("team/private")
    local = f"http://127.0.0.1:{CLIENT_PORT}/v2/docker.io/team/private/manifests/{image.root.digest}"
    with pytest.raises(CommandError):
        await jobs.agent.node.run("curl", "--fail", local)
    await jobs.cluster.agents[0].pull(image, auth=LOGIN)
    paths = [f"{kind}/{digest}" for digest in image.objects() for kind in ("manifests", "blobs")]
    for path, method in itertools.product(["manifests/v1", *paths], ("GET", "HEAD")):
        assert (await jobs.ask(f"team/private/{path}", method))[0] == 404, path
    await jobs.pull(image, 3)


async def test_on_a_nearly_full_node_jobs_that_run_at_once_still_share_a_download(lab: Lab) -> None:
    async with ordinary_cluster(lab, 1, registry_name="docker.io") as cluster:
        jobs, hub = Jobs(cluster), cluster.registry
        await jobs.start(1, disk_percent=84)
        image = await hub.publish("library/base:v1", [1_000_000, 30_000_000])
        await jobs.pull(image, 6)
        assert 1 <= hub.copies(image) < 1.05
        assert not list(jobs.agent.node.root.glob("images/blobs/*/*"))
