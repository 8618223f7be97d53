"""Creates pods and containers on a lab node through CRI, as a kubelet does."""

import asyncio
import hashlib
import json
import re
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.commands.demo.image_builder import build_image
from tests.lab.api.pods_pb2 import (
    Container,
    ContainerMetadata,
    CreateContainerRequest,
    CreateContainerResponse,
    Done,
    LinuxContainer,
    LinuxPod,
    Metadata,
    Mount,
    NamespaceOption,
    Pod,
    PodRequest,
    RunPodSandboxRequest,
    RunPodSandboxResponse,
    SecurityContext,
)
from tests.lab.api.pods_pb2 import Image as ImageName
from tests.lab.images import HERE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.lab.node import Node
    from tests.lab.registry import Registry

SLEEP: Final = "/usr/bin/sleep"
PAUSE: Final = "pause:1"
HOST_NETWORK: Final = 2


async def publish_pause(registry: Registry, layout: Path) -> None:
    """Build the sandbox (pause) image that every pod needs, and push it to the registry."""
    listing = subprocess.run(["ldd", SLEEP], capture_output=True, text=True, timeout=10, check=True).stdout
    files = [(path.lstrip("/"), Path(path).resolve()) for path in (SLEEP, *re.findall(r"(/\S+) \(0x", listing))]
    root = await asyncio.to_thread(build_image, layout, "pause", {HERE: [files]})
    blobs = layout / "blobs" / "sha256"

    def put(document: dict[str, Any]) -> dict[str, Any]:
        data = json.dumps(document).encode()
        name = hashlib.sha256(data).hexdigest()
        (blobs / name).write_bytes(data)
        return {"digest": f"sha256:{name}", "size": len(data)}

    manifest = json.loads((blobs / root.digest.hex).read_bytes())
    config = json.loads((blobs / Path(manifest["config"]["digest"].partition(":")[2])).read_bytes())
    config["config"] = {"Entrypoint": [SLEEP, "infinity"]}
    manifest["config"] |= put(config)
    index = json.loads((layout / "index.json").read_bytes())
    (entry,) = index["manifests"]
    entry.update(put(manifest))
    (layout / "index.json").write_text(json.dumps(index))
    await registry.push(layout, "pause", PAUSE)


@asynccontextmanager
async def pod(node: Node, name: str) -> AsyncIterator[Pod]:
    """Run an empty pod in the node's own network. The `uid` of the yielded pod is its sandbox id."""
    config = Pod(
        metadata=Metadata(name=name, uid=name, namespace="default"),
        log_directory=str(node.directory),
        linux=LinuxPod(security_context=SecurityContext(namespace_options=NamespaceOption(network=HOST_NETWORK))),
    )
    made = await node.cri("RunPodSandbox", RunPodSandboxRequest(config=config), RunPodSandboxResponse, 60, _RUNTIME)
    config.metadata.uid = made.pod_sandbox_id
    try:
        yield config
    finally:
        for method in ("StopPodSandbox", "RemovePodSandbox"):
            await node.cri(method, PodRequest(pod_sandbox_id=made.pod_sandbox_id), Done, service=_RUNTIME)


async def create_container(node: Node, pod: Pod, image: str, *volumes: ImageName) -> str:
    """Create a container from an image that the node has, without starting it. Return its id."""
    container = Container(
        metadata=ContainerMetadata(name=re.sub(r"\W", "-", image)),
        image=ImageName(image=image),
        command=[SLEEP, "infinity"],
        mounts=[Mount(container_path=f"/{number}", readonly=True, image=each) for number, each in enumerate(volumes)],
        linux=LinuxContainer(),
    )
    request = CreateContainerRequest(pod_sandbox_id=pod.metadata.uid, config=container, sandbox_config=pod)
    return (await node.cri("CreateContainer", request, CreateContainerResponse, service=_RUNTIME)).container_id


_RUNTIME: Final = "RuntimeService"
