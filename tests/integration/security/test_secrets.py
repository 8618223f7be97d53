"""Real agents keep private layers from other projects, and report members that lack a certificate."""

import asyncio
import json
import shlex

import trustme
from aiohttp import web

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.integration.agents import COMMAND, ROOT, all_met, all_see
from tests.integration.security.protected import RULE, flags, start
from tests.integration.security.requests import ask
from tests.lab import Lab
from tests.lab.registries.projects import Projects
from tests.waiting import until

NAME = "private.test"
ALICE, BOB = "Basic YWxpY2U6cA==", "Basic Ym9iOnA="
LAYER = b"a" * 9_000_000


def certificates(directory):
    """Create a certificate, and return the settings that turn on mutual TLS between agents."""
    files = {f"peer-{name}": directory / f"{name}.pem" for name in ("certificate", "key", "authority")}
    authority = trustme.CA()
    issued = authority.issue_cert("peer")
    issued.cert_chain_pems[0].write_to_path(files["peer-certificate"])
    issued.private_key_pem.write_to_path(files["peer-key"])
    authority.cert_pem.write_to_path(files["peer-authority"])
    return files


class Pausing(Projects):
    """A registry that pauses in the middle of the layer until `goes_on` is set."""

    def __init__(self, host, port):
        super().__init__(host, port)
        self.readers = {"alice/app": ALICE, "bob/app": BOB}
        self.paused, self.goes_on = asyncio.Event(), asyncio.Event()
        manifest = {"mediaType": OCI_MANIFEST, "layers": [{"digest": str(self.push("alice/app", LAYER))}]}
        for repository in self.readers:
            self.push(repository, json.dumps(manifest | {"annotations": {"of": repository}}).encode(), "v1")

    async def blob(self, request, data, digest):
        if "Range" in request.headers:
            return await super().blob(request, data, digest)

        async def halves():
            yield data[:4_000_000]
            self.paused.set()
            await self.goes_on.wait()
            yield data[4_000_000:]

        return web.Response(body=halves(), headers={"Content-Length": str(len(data))})


async def status(node, path, client):
    return (await ask(node, path, NAME, "--header", f"Authorization: {client}"))[0]


async def test_a_private_layer_is_served_to_no_other_project_in_flight_or_during_a_lockout(lab: Lab) -> None:
    async with Pausing(lab.gateway, 5000) as registry:
        one, two = nodes = await lab.add_machines(2)
        rule, places = f'{RULE}unreachable = "open"\n', [f"{NAME}={registry.url}"]
        agents = [await start(node, flags(node, "oci-layout", rule, places), one) for node in nodes]
        await all_met(agents)
        blob = f"blobs/{Digest.of(LAYER)}"

        assert await status(one, "alice/app/manifests/v1", ALICE) == 200
        pulling = asyncio.create_task(status(one, f"alice/app/{blob}", ALICE))
        await asyncio.wait_for(registry.paused.wait(), 20)
        for node in nodes:
            assert await status(node, "bob/app/manifests/v1", BOB) == 200
            assert await status(node, f"bob/app/{blob}", BOB) == 404
        registry.goes_on.set()
        assert await pulling == 200
        await all_see(agents, [Digest.of(LAYER)], one.name)
        assert await status(two, f"bob/app/{blob}", BOB) == 404
        assert await status(two, "alice/app/manifests/v1", ALICE) == 200
        registry.exchanges.clear()
        assert await status(two, f"alice/app/{blob}", ALICE) == 200
        assert registry.exchanges == [], "a listed layer that a peer stores costs the registry nothing"

        registry.to_strangers = "a lockout"
        for path in ("manifests/v1", "tags/list", blob):
            assert await status(one, f"alice/app/{path}", BOB) == 503
        await registry.stop()
        assert await status(one, "alice/app/manifests/v1", BOB) == 200


async def test_a_node_with_a_ca_reports_a_member_without_in_its_log_in_status_and_in_doctor(lab: Lab) -> None:
    plain, secure = await lab.add_machines(2)
    tls = [word for name, file in certificates(lab.directory).items() for word in (f"--{name}", file)]
    first = await start(plain, flags(plain, "oci-layout"))
    agent = await start(secure, [*flags(secure, "oci-layout"), *tls], plain)

    async def has_logged() -> bool:
        return f"{plain.name} cannot download from this node" in agent.process.log()

    await until(has_logged)
    assert "peer_certificate" not in first.process.log()
    for command in ("status", "doctor"):
        line = f"{shlex.join([*COMMAND, command])}; true"
        printed = await secure.run("sh", "-c", line, environment={"PYTHONPATH": str(ROOT)})
        assert f"these members do not: {plain.name}" in " ".join(printed.split())
