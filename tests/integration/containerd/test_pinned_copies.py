"""The store keeps spare copies on a real containerd, whose disk is small."""

import time

import pytest

from mirror.core.disk import Disk, NoSpaceError
from mirror.core.oci import Digest
from mirror.stores.containerd.connection import connect
from mirror.stores.containerd.pin_lease import LEASE
from mirror.stores.spare_copies import Need
from tests.integration.agents import COMMAND
from tests.integration.containerd.spare_copies import PERCENT, SIZES, node_with_copies, pins_of, whole
from tests.lab.disk import fill_disk, used_percent
from tests.waiting import until

DAY_S = 24 * 3600


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
async def test_needed_copies_outlast_garbage_and_yield_to_pods_in_their_order_right_after_a_restart(lab, file_system):
    node, images = await node_with_copies(lab, Need.LISTED, Need.EARLIER, Need.RUNNING, file_system=file_system)
    for percent, expected in ((87, [True] * 3), (89, [True, False, True]), (89, [False, False, True])):
        fill_disk(node.root, percent)
        async with pins_of(node) as pins:
            assert whole(node, images) == expected
            assert used_percent(node.root) < 88
            assert "nearly full" in pins.space.copy_refusal({Digest.of(b"again"): SIZES[file_system][1]}, Need.EARLIER)

    async with connect(node.socket) as containerd:
        assert 7 * DAY_S < (await containerd.lease_expiries("k8s.io"))[LEASE] - time.time() < 8 * DAY_S
    flags = ("--certs-dir", node.certs_d, "--containerd-socket", node.socket, "--release-pins", "k8s.io")
    await node.run(*COMMAND, "cleanup", "--only-hosts", *flags)
    assert not node.content()


async def test_copies_make_way_by_their_last_use_but_not_for_an_equal_or_for_an_image_that_cannot_fit(lab):
    node, images = await node_with_copies(lab, *[Need.LISTED] * 4)
    roots, new = [image.root.digest for image in images], Digest.of(b"new")
    async with pins_of(node) as pins:
        with pytest.raises(NoSpaceError, match="containerd_pin_bytes_max would have to be at least 29 MB"):
            await pins.pin_copy(new, {new: 12 * PERCENT}, Need.LISTED, 12 * PERCENT)
        assert not pins.space.copy_refusal({new: 12 * PERCENT}, Need.RUNNING)
        for count in (3, 2, 1):
            pins.keep_copies(dict.fromkeys(roots[:count], Need.LISTED))
            await pins.pin(())
    async with pins_of(node) as pins:
        assert not await pins.make_way(Disk.of(node.root), 13 * PERCENT, ())
        assert all(whole(node, images))
        assert await pins.make_way(Disk.of(node.root), PERCENT, images[3].layers())
        assert whole(node, images) == [True, True, False, True], "a job does not release its own image"

        pins.recall(roots[:2])
        await pins.pin(())
        assert whole(node, images) == [True, False, False, True], "an invalidated tag takes no needed copy"
        pins.keep_copies({})
        await until(lambda: roots[0] not in node.content())
        pins.keep_copies(None)
        await until(lambda: not node.content())


async def test_small_copies_do_not_pile_up_on_a_disk_with_space(lab, monkeypatch):
    node, images = await node_with_copies(lab, *[Need.LISTED] * 4)
    monkeypatch.setattr("mirror.stores.containerd.pins.UNNEEDED_PINS_MAX", len(images[0].objects()))
    monkeypatch.setattr("mirror.stores.containerd.pins.GRACE_S", 0)
    async with pins_of(node) as pins:
        for count in (3, 2):
            await node.collect_garbage()
            assert all(whole(node, images))
            pins.keep_copies({image.root.digest: Need.LISTED for image in images[:count]})
            await pins.pin(())
        await node.collect_garbage()
        assert node.content() == set().union(*(image.objects() for image in images[:3]))
