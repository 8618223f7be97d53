"""With all kinds of login at once, a secret reaches only its owner, and an anonymous client gets no protected byte."""

import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields
from itertools import product

import pytest

from mirror.config.settings.settings import Settings
from tests.integration.security.all_hosts import AllHosts, image
from tests.integration.security.markers import Marker, encoded_login, markers_in
from tests.integration.security.proxied_agent import HTTP_PORTS, PORTS, ProxiedAgent
from tests.waiting import until

AUTH_FILES = {
    "registry_auth_file": "agent.test",
    "prefetch_auth_file": "prefetch.test",
    "cache_auth_file": "cache.test",
    "job_auth_file": "jobs.test",
}
REGISTRIES = ("agent.test", "prefetch.test", "cached.test", "jobs.test", "gcr.io", "protected.test", "public.test")
PULLED = (
    *product(REGISTRIES, ("plain", "mirrored", "basic_moved")),
    ("agent.test", "blocked"),
    ("agent.test", "refused"),
    ("jobs.test", "refused"),
    ("docker.io", "mirrored"),
)
PREFETCHED = [
    f"{registry}/{repository}:v1"
    for registry, repository in product(("prefetch.test", "gcr.io", "public.test"), ("ahead", "ahead_mirrored"))
]
PROVIDER = f"""#!/bin/sh
# Like Google's provider, this returns the node's login for any host. It contacts nothing.
read request
image=${{request##*'"image": "'}}
echo {Marker("provider_error")} >&2
echo '{{"kind": "CredentialProviderResponse", "auth": {{"'${{image%%/*}}'":
{{"username": "user", "password": "{Marker("prefetch_provider", "gcr.io")}"}}}}}}'
"""


@pytest.fixture
def hosts():
    with AllHosts() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def settings(tmp_path):
    """Settings with every kind of secret, a cache, a third party's mirror and a protected registry."""
    for registry, text in {
        "_default": '[host."https://mirror.test"]',
        "cached.test": f'[host."https://cache.test".header]\nX-Key = "{Marker("header", "cache.test")}"',
        "docker.io": 'server = "https://mirror.test"',
    }.items():
        write(tmp_path / "hosts" / registry / "hosts.toml", text)
    files = {name: f"{Marker(name)}-x7Gq2Lp9-Vb4Nc8Zr" for name in ("secret_file", "page_token_file")}
    files["config"] = '[registries."protected.test"]\nauthorize = "upstream"'
    for name, host in AUTH_FILES.items():
        owners = {host: host, f"auth.{host}": host, "docker.io": "docker.io"}
        logins = {entry: {"auth": encoded_login(Marker(name, owner))} for entry, owner in owners.items()}
        files[name] = json.dumps({"auths": logins})
    provider = write(tmp_path / "auth-provider-gcp", PROVIDER)
    return {
        **{name: write(tmp_path / name, text) for name, text in files.items()},
        "prefetch_provider": f"KEY={Marker('provider_variable')} {provider} --key={Marker('provider_argument')}",
        "registries_dir": tmp_path / "hosts",
        "push": True,
    }


def test_every_setting_for_a_secret_file_or_a_port_takes_part(settings):
    names = {each.name for each in fields(Settings) if each.name.endswith(("_file", "_port", "_provider"))}
    assert names - {*settings, *PORTS} == {"epoch_file", "prefetch_workloads_file"}


@pytest.mark.parametrize("push", [True, False], ids=["relayed tokens", "direct tokens"])
def test_every_secret_reaches_its_owner_and_no_other_host_or_output(hosts, settings, tmp_path, push):
    settings["push"] = push
    node = ProxiedAgent(hosts, tmp_path / "node", **settings)
    seeds = f"{node.seed},https://user:{Marker('seeds', 'seeds.test')}@seeds.test/?key={Marker('query', 'seeds.test')}"
    jobs = ProxiedAgent(hosts, tmp_path / "jobs", **settings, seeds=seeds, job_registries=",".join(dict(PULLED)))
    push_token = node.run("token").strip() if push else ""
    assert bool(markers_in(push_token)) == push

    def pull_as_each_client(registry, repository):
        jobs.pull(registry, repository, port="job_mirror_port")
        node.pull(registry, repository, push_token)
        node.pull(registry, repository, Marker("client", registry))

    with node, jobs, ThreadPoolExecutor(8) as pool:
        pulls = [pool.submit(pull_as_each_client, *each) for each in PULLED]
        hosts.record("a terminal", node.run("prefetch", "--wait", "--nodes=node", "--timeout=120", *PREFETCHED))
        for pull in pulls:
            pull.result()
        record_api(node)
        record_api(jobs)
    for file in (*node.directory.rglob("*"), *jobs.directory.rglob("*")):
        if file.is_file():
            hosts.record(f"the file {file.name}", file.read_text("latin-1"))

    received = sorted(hosts.received)
    assert [f"{recipient} got {marker}" for recipient, marker in received if not marker.may_reach(recipient)] == []
    others = {"prefetch_provider", "client", "token", "header", "signed_url", "proxy_password", "seeds", "query"}
    assert {marker.kind for _, marker in received} == {*AUTH_FILES, *others}, "an unused secret proves nothing"


async def test_an_anonymous_client_gets_no_protected_byte_on_any_port_even_after_a_restart(hosts, settings, tmp_path):
    without_rule = settings | {"config": write(tmp_path / "empty", "")}
    first = ProxiedAgent(hosts, tmp_path / "first", **without_rule)
    later = ProxiedAgent(hosts, tmp_path / "later", **without_rule, seeds=first.seed)
    jobs = ProxiedAgent(hosts, tmp_path / "jobs", **settings, seeds=first.seed, job_registries=",".join(REGISTRIES))

    with first, jobs, later:
        for agent in (first, jobs, later):
            assert agent.pull("protected.test", "plain", Marker("client", "protected.test"))
        await until((first.directory / "epoch_file.met").exists)
        for agent in (first, jobs, later):
            assert not leaking_ports(agent), agent.directory.name
        for agent in (later, first):
            agent.stop()
            agent.start()
            assert not leaking_ports(agent), agent.directory.name
        hosts.are_down = True
        assert not leaking_ports(later)


@pytest.mark.parametrize("repository", ["large", pytest.param("basic_large", marks=pytest.mark.release)])
async def test_the_login_of_a_lookup_serves_only_its_own_client(hosts, settings, tmp_path, repository):
    holder = ProxiedAgent(hosts, tmp_path / "holder", **settings, upload_rate=100_000)
    node = ProxiedAgent(hosts, tmp_path / "node", **settings, seeds=holder.seed)

    def get_anonymously(registry):
        """The statuses for the layer, which the peer holds, and for the config, which no node holds."""
        *_, config, layer = (f"/v2/{repository}/{path}?ns={registry}" for path in image(registry, repository))
        return node.get(layer)[0], node.get(config)[0]

    with holder, node:
        for registry in ("private.test", "protected.test"):
            *_, layer = image(registry, repository)
            login = holder.resolve(registry, repository, Marker("client", registry))
            assert holder.get(f"/v2/{repository}/{layer}?ns={registry}", login)[0] == 200
            await until(lambda path=layer: "holder" in node.run("find", path.removeprefix("blobs/")).split())
            login = node.resolve(registry, repository, Marker("client", registry))
            assert get_anonymously(registry) == (401, 401)
            assert node.get(f"/v2/{repository}/{layer}?ns={registry}", login)[0] == 200
        record_api(node)
    hosts.record("the log", log := (node.directory / "log").read_text())
    assert "from holder and the registry" in log
    assert [each for each in hosts.received if not each[1].may_reach(each[0])] == []


def record_api(agent):
    """Record the metrics, and every route of the local API. The error for an unknown route lists them."""
    agent.hosts.record("the metrics", agent.get("/metrics", port="metrics_port")[1])
    for route in re.search("there is (.*), by GET", agent.get("/-/api/unknown")[1])[1].split(", "):
        agent.hosts.record(f"/-/api/{route}", agent.get(f"/-/api/{route}?image=agent.test/blocked:v1")[1])


def leaking_ports(agent):
    """The ports that serve a part of the protected image without a login, under its own name or a public one."""
    layer_first = reversed(image("protected.test", "plain"))
    return {
        port
        for port, registry, path in product(HTTP_PORTS, ("protected.test", "public.test"), layer_first)
        if "CONTENT OF protected.test" in agent.get(f"/v2/plain/{path}?ns={registry}", port=port)[1]
    }


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o700)
    return file
