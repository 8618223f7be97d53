"""Listing and removing many pushed names: `python -m tests.benchmark.pushed_names [--names 1000] [--signed]`.

Four agents run on this machine. The names are tags of different images in one repository, and the commands ask an
agent that holds none of them. With `--signed`, every second name is the signature of an image.
"""

import argparse
import asyncio
import json
import sys
import time
from contextlib import closing
from typing import TYPE_CHECKING
from unittest.mock import patch

from mirror.commands.demo.scene import running_agents
from mirror.core.oci import Digest, Repository, Tag
from mirror.push.catalog import Name, Record
from mirror.push.files import Files, Stored
from mirror.push.variants import OCI_CONFIG
from tests.benchmark.measure import workshop
from tests.lab.process import run
from tests.unit.push.agents import descriptor, manifest

if TYPE_CHECKING:
    from pathlib import Path


async def fill(path: Path, images: int, *, signed: bool) -> None:
    """Write the images into a `push_dir`, which is faster than pushing them."""

    def store(reference: Tag | Digest, data: bytes, config: bytes, subject: Digest | None = None) -> None:
        sizes = {Digest.of(each): files.blob(Digest.of(each)).write_bytes(each) for each in (data, config)}
        name = Name(Repository("skvaller.internal", "app"), reference)
        record = Record(name, Digest.of(data), sum(sizes.values()), subject, int(time.time()), version=1)
        files.write_record(Stored(record, sizes, [record.digest]), files.record(name))

    with closing(Files(path, threads=None)) as files, patch("os.fsync", lambda _: None):
        await files.open()
        for number in range(images):
            config = json.dumps({"os": "linux", "architecture": "amd64", "author": str(number)}).encode()
            store(Tag(f"v{number}"), image := manifest(config=descriptor(config, OCI_CONFIG)), config)
            if signed:
                signature = manifest(config=descriptor(config), subject=descriptor(image))
                store(Digest.of(signature), signature, config, Digest.of(image))


async def timed(*words) -> tuple[str, float]:
    started = time.perf_counter()
    return await run(sys.executable, "-m", "mirror", *words, timeout_s=900), time.perf_counter() - started


async def main(names: int, *, signed: bool) -> None:
    images = names // (1 + signed)
    with workshop() as work:
        await fill(work / "a-pushed", images, signed=signed)
        for name in "bc":
            await run("cp", "-a", work / "a-pushed", work / f"{name}-pushed")
        async with running_agents("abcd", work, "http://127.0.0.1:1", push=True) as (entry, *_, asked):
            await asyncio.sleep(3)
            listing, seconds = await timed("images", "--agent", asked.url)
            assert listing.count(" amd64 ") == images
            print(f"images: {seconds:.1f} s (budget for 1,000 names: 2)")
            _, seconds = await timed("remove", "*", "--agent", asked.url, "--secret-file", asked.secret_file)
            assert "no pushed images" in (await timed("images", "--agent", entry.url))[0]
            print(f"remove: {seconds:.1f} s (budget for 1,000 names: 20)")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--names", type=int, default=1000)
    parser.add_argument("--signed", action="store_true")
    options = parser.parse_args()
    asyncio.run(main(options.names, signed=options.signed))
