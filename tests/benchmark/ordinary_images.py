"""Builds images of ordinary size from this machine's programs, so that unpacking costs what it really does."""

import random
import zlib
from functools import cache
from pathlib import Path

from mirror.commands.demo.image_builder import build_image
from tests.lab.images import HERE

ORDINARY_COUNT = 8
"""So many images have about 125 MB in 88 objects."""
FILE_BYTES = 250_000
LAYER_BYTES_MAX = 16_000_000


def layer_sizes(number: int) -> list[int]:
    """5 to 12 compressed sizes: four in ten are below 10 kB, three up to 1 MB, and the others up to 16 MB."""
    rng = random.Random(number)
    ranges = [(200, 10_000), (10_000, 1_000_000), (1_000_000, LAYER_BYTES_MAX)]
    return [
        int(low * (high / low) ** rng.random()) for low, high in rng.choices(ranges, [4, 3, 3], k=rng.randint(5, 12))
    ]


def build_ordinary(layout: Path, tag: str, seed: str, number: int) -> None:
    """Build an index of two platforms. `number` decides the layers' sizes, and `seed` makes the layers new."""
    layers = [_files(f"{seed} {position}", size) for position, size in enumerate(layer_sizes(number))]
    build_image(layout, tag, {HERE: layers, "s390x": [_files(seed, 1000)]})


def _files(seed: str, size: int):
    for number, (data, compressed_bytes) in enumerate(_programs()):
        if compressed_bytes > size:
            break
        size -= compressed_bytes
        yield f"bin/{number}", data
    yield "rest", random.Random(seed).randbytes(max(size, 16))


@cache
def _programs() -> list[tuple[bytes, int]]:
    """Parts of programs that fill the largest layer, each with its compressed size."""
    parts, total = [], 0
    for path in sorted(filter(Path.is_file, Path("/usr/bin").iterdir())):
        with path.open("rb") as file:
            while total < LAYER_BYTES_MAX and (data := file.read(FILE_BYTES)):
                parts.append((data, len(zlib.compress(data, 1))))
                total += parts[-1][1]
    return parts
