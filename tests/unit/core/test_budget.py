"""The budget grants downloads in order, and gets back all that it has granted."""

from mirror.core.budget import BYTES_MAX, DOWNLOAD_BYTES, REGISTRY_BYTES, SPARE_BYTES, Budget


def test_waiting_downloads_start_in_order_as_others_shrink():
    budget = Budget()
    running = budget.take(REGISTRY_BYTES)
    first, second = (budget.request_download(from_peer=False) for _ in range(2))
    assert (first.is_granted, second.is_granted) == (False, False)
    running.resize(REGISTRY_BYTES - DOWNLOAD_BYTES)
    assert (first.is_granted, second.is_granted) == (True, False)
    first.release()
    assert second.is_granted


def test_downloads_from_registries_leave_memory_to_those_from_peers():
    budget = Budget()
    for _ in range(500):
        budget.request_download(from_peer=False)
    assert budget.request_download(from_peer=True).is_granted
    for _ in range(500):
        budget.request_download(from_peer=True)
    assert budget.held_bytes == BYTES_MAX


def test_a_released_share_takes_no_memory_again():
    budget = Budget()
    with budget.take(BYTES_MAX) as running:
        waiting = budget.request_download(from_peer=True)
        waiting.release()
    for share in (running, waiting):
        share.resize(SPARE_BYTES)
        share.release()
    assert budget.held_bytes == 0
