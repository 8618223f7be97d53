"""containerd 2.4.4's destination policy. Earlier versions have none, and must lose nothing by it.

The registry has a private address, to which that containerd follows no challenge and no redirect of the agent.
"""

import asyncio
import sys

import pytest
from aiohttp import web

from mirror.config.runtimes.probe_pulls import ContainerdPulls
from mirror.pull.outages.probes import read_error
from mirror.pull.outages.verdict import Result
from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.ordinary import NO_MIRROR, ordinary_cluster
from tests.lab import PullError
from tests.lab.failing_server import AGENT_PORT_OFFSET
from tests.lab.fetch_containerd import version
from tests.lab.hosted_registry import AGENT_GROUP, LOGIN
from tests.waiting import until

pytestmark = pytest.mark.timeout(180)

ELSEWHERE = "100.64.0.1"


def make_private(registry, repository):
    """Answer anonymous clients with 401, as Harbor does. containerd would prefer a 404 to its policy's error."""
    registry.hide(repository)
    serve = registry.front.handle

    async def handle(request, served):
        response = await serve(request, served)
        is_hidden = response.status == 404 and repository in request.path
        return registry._challenge(request, "insufficient_scope") if is_hidden else response

    registry.front.handle = handle


async def move_to_another_class(server, nodes):
    """Give a server a carrier-grade NAT address, which each node translates back."""
    server.rename(ELSEWHERE)
    await server.start()
    for node in nodes:
        for owner, offset in ((f"-m owner --gid-owner {AGENT_GROUP}", AGENT_PORT_OFFSET), ("", 0)):
            rule = f"-p tcp -d {ELSEWHERE} --dport {server.port} {owner}"
            target = f"-j DNAT --to-destination {server.host}:{server.port + offset}"
            await node.run(*f"iptables --wait -t nat -A OUTPUT {rule} {target}".split())


async def pulled(node, name, **options):
    """The digest that a pull gives, or None if it fails."""
    try:
        await node.pull(name, **options)
    except PullError:
        return None
    return (await node.images())[name]


@pytest.mark.parametrize("is_enforced", [True, False])
@pytest.mark.parametrize("part", ["blobs", "tokens"])
async def test_the_agent_asks_a_server_in_another_class_of_address_only_if_containerd_would(lab, part, is_enforced):
    async with ordinary_cluster(lab, 1, enforce_destination_policy=is_enforced) as cluster:
        registry, [node] = cluster.registry, cluster.nodes
        [judge] = await cluster.add_nodes(side=NO_MIRROR)
        server = getattr(registry, part)
        await move_to_another_class(server, cluster.nodes)
        make_private(registry, "team/app")
        name = (await registry.publish("team/app:1", [1000])).name
        digest = await pulled(node, name, auth=LOGIN)
        senders = {each.from_agent for each in server.requests}
        assert digest == await pulled(judge, name, auth=LOGIN)
        assert senders == ({True} if digest else set())
        assert digest or is_enforced


async def test_a_tag_that_is_redirected_to_another_class_of_address_gives_no_old_image(lab):
    async with ordinary_cluster(lab, 1) as cluster:
        registry, [node] = cluster.registry, cluster.nodes
        [judge] = await cluster.add_nodes(side=NO_MIRROR)
        name = (await registry.publish("lib/app:1", [1000])).name
        await node.pull(name)
        serve, serve_blob, headers = registry.front.handle, registry.blobs.handle, {}

        async def redirect_the_tag(request, served):
            if request.path.endswith("/manifests/1") and "Authorization" in request.headers:
                headers.update(request.headers)
                return web.Response(status=307, headers={"Location": f"{registry.blobs.url}{request.path}"})
            return await serve(request, served)

        async def serve_the_tag(request, served):
            is_tag = "/manifests/" in request.path
            return await (serve(request.clone(headers=headers), served) if is_tag else serve_blob(request, served))

        registry.front.handle, registry.blobs.handle = redirect_the_tag, serve_the_tag
        await move_to_another_class(registry.blobs, cluster.nodes)
        await asyncio.gather(registry.publish("lib/app:1", [1000]), asyncio.sleep(1.1 * TAG_MOMENT_S))
        assert await pulled(node, name) == await pulled(judge, name)


async def test_a_mirror_without_tls_leads_containerd_to_a_token_server_on_loopback_only_if_the_registry_could(lab):
    async with ordinary_cluster(lab, 1, chart_set=("encrypt=false",)) as cluster:
        registry = cluster.registry
        await cluster.add_nodes(side=NO_MIRROR)
        assert "https://127" not in (cluster.nodes[0].certs_d / registry.name / "hosts.toml").read_text()
        name = (await registry.publish("lib/app:1", [1000])).name
        registry.tokens.url = "http://127.0.0.1:8000"
        was_asked = []
        for node in cluster.nodes:
            service = node.process("service", [sys.executable, "-u", "-m", "http.server", "--bind", "127.0.0.1"])
            await service.start()
            await until(lambda service=service: "Serving" in service.log())
            assert await pulled(node, name) is None
            was_asked.append("/token" in service.log())
            await service.stop()
        assert was_asked[0] == was_asked[1]


async def test_a_public_image_is_downloaded_once_and_outlasts_an_outage(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        registry, (*early, late) = cluster.registry, cluster.nodes
        image = await registry.publish("lib/app:1", [5_000_000])
        await cluster.roll_out(image, early)
        assert registry.copies(image) == pytest.approx(1, abs=0.05)
        assert all(each.from_agent for each in registry.front.requests), "containerd has left the mirror"
        async with registry.front.failing("refused"):
            await late.pull(image.name)
        assert (await late.images())[image.name] == (await early[0].images())[image.name]


async def test_a_private_tag_gives_its_new_image_if_only_the_agent_is_cut_off(lab):
    async with ordinary_cluster(lab, 1) as cluster:
        registry, [node] = cluster.registry, cluster.nodes
        make_private(registry, "team/app")
        name = (await registry.publish("team/app:1", [1000])).name
        await node.pull(name, auth=LOGIN)
        old = (await node.images())[name]
        await asyncio.gather(registry.publish("team/app:1", [1000]), asyncio.sleep(1.1 * TAG_MOMENT_S))
        async with registry.front.failing("refused", agent_only=True):
            await node.pull(name, auth=LOGIN)
        assert (await node.images())[name] != old


async def test_a_direct_probe_tells_an_answer_from_a_failure(lab):
    if version().startswith("1.6."):
        pytest.skip("this containerd has no transfer service")
    async with ordinary_cluster(lab, 1, side=NO_MIRROR) as cluster:
        registry, runtime = cluster.registry, ContainerdPulls(cluster.nodes[0].socket)
        make_private(registry, "team/app")

        async def probe(repository):
            return read_error(await runtime.direct_error(f"{registry.url}/v2/{repository}/manifests/no?ns=a.test"))

        assert [await probe("lib/app"), await probe("team/app")] == [Result.ANSWERED] * 2
        for failure, result in (("refused", Result.FAILED), (503, Result.FAILED), ("certificate", Result.LISTENING)):
            async with registry.front.failing(failure):
                assert await probe("lib/app") is result
