"""A real standalone BuildKit, with the buildkitd.toml of the guide on CI jobs."""

import json
import re
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from gossip import ClusterSecret
from mirror.push.token import PushTokens
from tests.integration.agents import CLIENT_PORT, ROOT, SECRET, add_job_agent, all_agree, start_agents
from tests.lab import Login, require
from tests.lab.buildkit import Builder
from tests.lab.docker import HUB_NAMES, docker_hub
from tests.waiting import until

SERVICE = "skvaller-jobs.skvaller.svc"
PUSH = f"{SERVICE}:29988"
APP = "skvaller.internal/app"
LOGIN = Login("builder", "hub-password", public=True)
SETTINGS = re.search(r"buildkitd\.toml.*?```toml\n(.*?)```", (ROOT / "docs/guides/ci-jobs.md").read_text(), re.DOTALL)[
    1
]

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.fixture
async def site(lab):
    """A node, two job agents and Docker Hub. `run_job` builds in an empty builder whose Service leads to one agent."""
    require("runc", "unshare")
    hub = await lab.add_registry("docker.io", LOGIN)
    [node], [pod] = await lab.add_nodes(1), await lab.add_machines(1)
    [agent] = await start_agents([node], hub, extra=("--push", "true", "--push-dir", str(node.directory / "pushed")))
    pushed = f"skvaller.internal=http://127.0.0.1:{CLIENT_PORT}"
    await agent.command("configure", "--certs-dir", str(node.certs_d), "--registry", pushed)
    agents = [agent]
    for number in range(2):
        push = ("--push", "true", "--push-dir", str(lab.directory / f"pushed-{number}"))
        agents.append(await add_job_agent(lab, agents, f"docker.io={hub.url}", *push))
    async with AsyncExitStack() as stack:
        certificate = await stack.enter_async_context(docker_hub(lab, hub))
        builder = Builder(pod, SETTINGS, certificate, {PUSH: f"ci:{PushTokens(ClusterSecret(SECRET)).current}"})

        async def run_job(job_agent, dockerfile, *flags):
            await all_agree(agents)
            await builder.start({SERVICE: job_agent.node.address} | dict.fromkeys(HUB_NAMES, lab.gateway))
            return await builder.build(dockerfile, *flags)

        yield SimpleNamespace(hub=hub, agent=agent, jobs=agents[1:], run_job=run_job)


async def test_jobs_cost_one_copy_follow_a_tag_and_work_in_an_outage(site, lab):
    hub, (first, second) = site.hub, site.jobs
    build = "FROM base:1\nCOPY Dockerfile /", f"--output=type=oci,dest={lab.directory}/built.tar"
    for sizes in ([3_000_000, 9_000_000], [2_000_000]):
        image = await hub.publish("library/base:1", sizes)
        for each in (first, second):
            assert str(image.root.digest) in await site.run_job(each, *build)
        assert image.size() <= sum(map(hub.bytes_sent, image.layers())) < 1.01 * image.size()
    await hub.stop()
    assert str(image.root.digest) in await site.run_job(second, *build)


async def test_rebuilds_use_the_pushed_cache_and_keep_only_the_current_provenance(site):
    await site.hub.publish("library/base:1")
    cache = f"type=registry,ref={PUSH}/{APP}:cache"
    flags = (f"--import-cache={cache}", f"--export-cache={cache},mode=max", "--opt=attest:provenance=mode=max")
    output = f"--output=type=image,name={PUSH}/{APP}:main,push=true"
    for each in (*site.jobs, site.jobs[0]):
        progress = await site.run_job(each, "FROM base:1\nCOPY Dockerfile /", output, *flags)
    assert "CACHED" in progress

    async def has_only_tags():
        return {each["name"] for each in (await site.agent.ask("pushed"))["images"]} == {f"{APP}:main", f"{APP}:cache"}

    async def read(path):
        url = f"http://127.0.0.1:{CLIENT_PORT}/v2/{APP}/{path}"
        return json.loads(await site.agent.node.run("curl", "--silent", "--fail", url))["manifests"]

    await until(has_only_tags)
    image, provenance = await read("manifests/main")
    assert [each["digest"] for each in await read(f"referrers/{image['digest']}")] == [provenance["digest"]]
    await site.agent.node.pull(f"{APP}:main")
