"""An agent with all features meets seeded odd names and manifests, and still checks and copies the other images."""

import json
import time
from contextlib import suppress
from random import Random
from urllib.parse import quote

import pytest

from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest, parse_image_name
from mirror.prefetch.cover.workload_list import WorkloadList
from tests.integration.agents import CLIENT_PORT, ROUTER_PORT, Agent
from tests.integration.impatient import IMPATIENT
from tests.lab.images import HERE
from tests.lab.process import CommandError
from tests.support.odd_inputs import mutated, odd_name
from tests.support.serving import answering, scripted
from tests.waiting import until


def odd_images(rng, count):
    """Return the media types and bytes of objects by their references. The tags are numbers."""
    objects = {}

    def add(media_type, document):
        data = json.dumps(mutated(rng, document) if rng.random() < 0.5 else document).encode()
        objects[digest := str(Digest.of(data))] = media_type, data
        return {"mediaType": media_type, "digest": digest, "size": len(data)}

    for number in range(count):
        platform = {"os": "linux", "architecture": HERE}
        layer = add("application/vnd.oci.image.layer.v1.tar", {"number": number})
        rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
        config = add("application/vnd.oci.image.config.v1+json", platform | {"rootfs": rootfs})
        root = add(OCI_MANIFEST, {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": [layer]})
        while rng.random() < 0.4:
            entries = [root | {"platform": platform}, rng.choice([root, layer])]
            root = add(OCI_INDEX, {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries})
        objects[str(number)] = objects[root["digest"]]
    return objects


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.release) for each in range(1, 4))])
async def test_odd_images_raise_nothing_and_hold_up_no_other_image(lab, seed):
    rng, registry, [node] = Random(seed), await lab.add_registry(), await lab.add_nodes(1)
    await node.run("ip", "route", "delete", "default")  # no name can lead out of the lab
    ordinary, objects = await registry.publish("lib/app:1", [1000]), odd_images(rng, 12)
    texts = [*(odd_name(rng) for _ in range(50)), *(f"odd.test/app:{number}" for number in range(12))]
    listed, workloads = WorkloadList.of(texts, (), 0), lab.directory / "workloads.json"
    workloads.write_text(json.dumps({"written_at": int(time.time()), "current": [*texts, ordinary.name]}))

    async def answer(heard, writer):
        media_type, data = objects.get(heard.path.partition("?")[0].rpartition("/")[2], ("text/plain", b""))
        headers = [
            f"Content-Type: {media_type}",
            f"Docker-Content-Digest: {Digest.of(data)}",
            f"Content-Length: {len(data)}",
        ]
        await answering("200 OK" if data else "404 Not Found", headers, data)(heard, writer)

    async with scripted(answer, lab.gateway) as odd:
        flags = (
            *("--prefetch-copies=1", f"--prefetch-workloads-file={workloads}", "--prefetch-rollouts=true"),
            *("--push=true", f"--push-dir={node.directory / 'pushed'}", "--containerd-pin-bytes-max=1G"),
            *(f"--registries={registry.name}={registry.url} odd.test={odd.url}", "--disk-free-min=0"),
            f"--registries-dir={node.certs_d}",
        )
        agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [registry], flags, within=IMPATIENT)
        await agent.start()
        await agent.configure_containerd()
        await until(lambda: ordinary.objects() <= node.content(), 180)

        paths = ["-/api/running?unused&registries", "-/api/images"]
        for name in listed.current:
            repository, reference = parse_image_name(name)
            pull = f"v2/{repository.name}/manifests/{reference}?ns={quote(repository.registry)}"
            paths += [pull, f"-/api/explain?what={quote(name)}"]
        await node.run("curl", "-sZ", "--parallel-immediate", *(f"127.0.0.1:{CLIENT_PORT}/{each}" for each in paths))
        await node.pull(ordinary.name)
        for name, epoch in zip(listed.current, ("-1", "0", "4102444800"), strict=False):
            tag = ("ctr", "-a", node.socket, "-n", "k8s.io", "images", "tag", ordinary.name, name)
            with suppress(CommandError):
                await node.run(*tag, environment={"SOURCE_DATE_EPOCH": epoch})
        await agent.command("prefetch", *listed.current, f"--secret-file={node.directory / 'secret'}")

        async def all_were_tried():
            jobs = (await agent.ask("prefetch?here"))["here"]
            return all(each["reason"] or each["state"] not in {"waiting", "pulling"} for each in jobs)

        await until(all_were_tried, 180)
        report = await agent.ask("running")
    assert {each["name"] for each in report["images"]} >= {*listed.current[:-12], ordinary.name}
    assert [each["covered"] for each in report["images"] if each["name"] == ordinary.name] == [True]
    assert listed.malformed
    assert "Malformed image names" in str(report["gaps"])
    assert "Traceback" not in agent.process.log(), agent.process.log().partition("Traceback")[2][:5000]
