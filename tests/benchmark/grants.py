"""What the grants of busy repositories cost an agent: memory, and writes in a day.

Each repository has a lasting password, and more short-lived ones than it has space for. The agent's gossip index holds
all the keys that a large cluster shares. The baseline is the same agent without grants.
"""

import argparse
import asyncio
import os
import random
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from mirror.core.oci import Repository
from mirror.p2p.cluster import grants_file
from mirror.p2p.cluster.grant_clients import ANYBODY, with_password
from mirror.p2p.cluster.grant_sharing import OWNERS, SHARED_MAX
from mirror.p2p.cluster.grant_table import CLIENTS_MAX
from mirror.p2p.cluster.grants import REVIEW_S, SAVE_S, Grants
from mirror.p2p.cluster.password_hashes import PasswordHashes
from tests.support.gating import lone_node
from tests.support.nodes import run

DAY_S = 86400


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def measure(count: int, file: Path) -> None:
    now = asyncio.get_running_loop().time
    repositories = [Repository("corp.test", f"team/app-{number}") for number in range(count)]
    node = lone_node()
    before = resident_bytes()
    grants = Grants(node, file, PasswordHashes([bytes(32)]), lambda _: True, random.Random(0))
    running = asyncio.create_task(grants.run())
    for repository in repositories:
        grants.refuse(repository, [ANYBODY])
        grants.allow(repository, with_password(grants.hashes, "lasting", "deploy", ""), now())
    for number in range(CLIENTS_MAX + 1):
        token = with_password(grants.hashes, str(number), "AWS", "")
        for repository in repositories:
            grants.allow(repository, token, now())
        await asyncio.sleep(SAVE_S)
    await asyncio.sleep(3 * REVIEW_S)
    shared = [each.key for each in islice(grants._table.grants(), SHARED_MAX)]
    for slot in range(1, OWNERS + 1):
        node._replica.set.index.insert(slot, shared)
    grants.last(repositories[0], [ANYBODY])
    used = resident_bytes() - before
    running.cancel()
    await asyncio.wait([running])
    keys = sum(len(node.keys_in_group(group)) for group in node.groups())
    print(f"{count} repositories: {used / 1e6:.1f} MB of memory, with {keys} keys in gossip")

    size = file.stat().st_size
    writes = []
    with patch.object(grants_file, "write_keys", lambda *_: writes.append(size) or size):
        saved = grants_file.GrantsFile(file, tuple)
        end = now() + DAY_S
        while now() < end:
            saved.changed(ends_yes=True)
            await saved.save_if_due()
            await asyncio.sleep(SAVE_S)
    print(f"a file of {size / 1e6:.1f} MB, and a refusal every {SAVE_S:g} s: {sum(writes) / 1e9:.2f} GB a day")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repositories", type=int, default=2000)
    with TemporaryDirectory() as directory:
        run(measure(parser.parse_args().repositories, Path(directory) / "grants"))


if __name__ == "__main__":
    main()
