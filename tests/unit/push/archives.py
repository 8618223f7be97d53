"""Builds images and archives as tools write them."""

import io
import json
import random
import tarfile

from mirror.core.content.platforms import HERE
from mirror.core.disk import DiskGuard
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest, manifest_media_type
from mirror.push.archives import read_archive
from mirror.push.archives.images import NAME
from mirror.push.variants import OCI_CONFIG
from tests.unit.push.agents import descriptor, index, manifest

OWN, FOREIGN = HERE.removeprefix("linux/"), "s390x"
BASE, TOP = (random.Random(seed).randbytes(3000) for seed in (1, 2))


class Pipe(io.BytesIO):
    def seekable(self):
        return False


def tar(files, links=None) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, data in files.items():
            member = tarfile.TarInfo(path)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
        for path, target in (links or {}).items():
            member = tarfile.TarInfo(path)
            member.type, member.linkname = tarfile.SYMTYPE, target
            archive.addfile(member)
    return buffer.getvalue()


def layout(named: dict[str, bytes], *blobs: bytes, key: str = "io.containerd.image.name") -> dict[str, bytes]:
    files = {f"blobs/sha256/{Digest.of(each).hex}": each for each in (b"{}", *blobs, *named.values())}
    entries = [descriptor(data, OCI_MANIFEST, annotations={key: name}) for name, data in named.items()]
    return files | {"index.json": json.dumps({"schemaVersion": 2, "manifests": entries}).encode()}


def old_format(layers=("a/layer.tar", "b/layer.tar", "c/layer.tar"), top=TOP, link="../a/layer.tar") -> bytes:
    """Docker before 25 links a layer that occurs twice."""
    config = json.dumps({"rootfs": {"diff_ids": [str(Digest.of(each)) for each in (BASE, TOP, BASE)]}}).encode()
    listing = json.dumps([{"Config": "c.json", "RepoTags": ["app:dev", "app:latest"], "Layers": layers}]).encode()
    files = {"./a/layer.tar": BASE, "b/layer.tar": top, "c.json": config, "manifest.json": listing}
    return tar(files, {"c/layer.tar": link})


def read(data: bytes):
    """Each image with the bytes of its blobs."""
    with read_archive(Pipe(data), guard=DiskGuard()) as images:
        return [(image, {blob.open().read() for blob in image.blobs.values()}) for image in images]


TWO = layout({"docker.io/library/app:dev": manifest(BASE, TOP), "quay.io/team/db:1": manifest(BASE)}, BASE, TOP)


def nested_repeats(times: int) -> list[bytes]:
    """An image nested in six indexes, each of which lists the previous one repeatedly."""
    manifests = [manifest(BASE)]
    for _ in range(6):
        manifests.append(index(*[manifests[-1]] * times))
    return manifests


class Vendor:
    """Makes objects, and archives of them. A manifest is given by its bytes."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self._platforms: dict[bytes, dict] = {}

    def add(self, data: bytes) -> bytes:
        self.objects[str(Digest.of(data))] = data
        return data

    def image(self, layer: bytes, architecture: str = OWN) -> bytes:
        platform = {"os": "linux", "architecture": architecture}
        config = self.add(json.dumps(platform).encode())
        data = self.add(manifest(self.add(layer), config=descriptor(config, OCI_CONFIG)))
        self._platforms[data] = {"platform": platform}
        return data

    def index(self, *images: bytes) -> bytes:
        listed = [descriptor(each, OCI_MANIFEST, **self._platforms.get(each, {})) for each in images]
        return self.add(json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}).encode())

    def artifact(self, content: bytes, subject: bytes | None = None) -> bytes:
        self.add(b"{}")
        refers = {"subject": descriptor(subject, manifest_media_type(subject))} if subject else {}
        return self.add(manifest(self.add(content), **refers))

    def archive(self, *entries: tuple[str | dict, bytes], without: tuple[bytes, ...] = ()) -> bytes:
        """An entry is a name or annotations, and a manifest. It has all objects that were made, except `without`."""
        listed = [
            descriptor(data, manifest_media_type(data), annotations={NAME: name} if isinstance(name, str) else name)
            for name, data in entries
        ]
        files = {f"blobs/sha256/{key[7:]}": data for key, data in self.objects.items() if data not in without}
        return tar(files | {"index.json": json.dumps({"schemaVersion": 2, "manifests": listed}).encode()})


def docker_format(stored: bytes, layer: bytes = BASE, config_path: str = "") -> bytes:
    """As crane and kaniko write it: `stored` is the layer in the archive, which may be compressed."""
    config = json.dumps({"rootfs": {"diff_ids": [str(Digest.of(layer))]}}).encode()
    config_path = config_path or str(Digest.of(config))
    listing = [{"Config": config_path, "RepoTags": ["app:dev"], "Layers": ["layer"]}]
    return tar({config_path: config, "layer": stored, "manifest.json": json.dumps(listing).encode()})
