"""Images that reach a node without passing its agent."""

import asyncio
import json
import tarfile
from pathlib import Path

from mirror.commands.demo.image_builder import build_image
from tests.lab import Image, Lab, Node, Registry
from tests.lab.images import HERE


class Archive:
    """An image of one file, in a layout and as a file for `ctr images import`."""

    def __init__(self, lab: Lab, name: str, text: str, architecture: str = HERE, gzip_level: int | None = 1) -> None:
        self.name = name
        self.layout = lab.directory / f"{text}-{architecture}-{gzip_level}"
        layers = {architecture: [[("file", text.encode())]]}
        self.image = Image(name, build_image(self.layout, "image", layers, gzip_level=gzip_level), self.layout)
        self.digest = self.image.root.digest

    async def push(self, registry: Registry) -> None:
        await registry.push(self.layout, "image", self.name.partition("/")[2])

    async def load(self, node: Node) -> None:
        file = await asyncio.to_thread(self._pack)
        await node.ctr("images", "import", "--all-platforms", "--no-unpack", str(file))

    def _pack(self) -> Path:
        index = json.loads((self.layout / "index.json").read_text())
        index["manifests"][0]["annotations"]["io.containerd.image.name"] = self.name
        (self.layout / "index.json").write_text(json.dumps(index))
        with tarfile.open(self.layout.with_suffix(".tar"), "w") as archive:
            for path in self.layout.iterdir():
                archive.add(path, path.name)
        return self.layout.with_suffix(".tar")
