"""The agent leaves enough threads for the libraries that need their own."""

import threading

import pytest

from mirror.core.http_server.library_threads import threads_left

ALL = 30


@pytest.mark.parametrize(("wanted", "left"), [(3, 3), (8, 8), (200, None)])
def test_the_agent_gets_what_it_wants_or_what_the_libraries_leave(
    wanted: int, left: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, running = threading.Thread.start, 0

    def limited(thread: threading.Thread) -> None:
        nonlocal running
        if running == ALL:
            raise RuntimeError("can't start new thread")
        running += 1
        start(thread)

    monkeypatch.setattr("os.cpu_count", lambda: 2)
    monkeypatch.setattr(threading.Thread, "start", limited)
    got = threads_left(wanted, grpc=False)
    assert got == left if left else 0 < got < ALL
    running = 0
    assert threads_left(wanted, grpc=True) <= got
    running = ALL - 5
    with pytest.raises(OSError, match=r"can start 5: raise the limit of tasks"):
        threads_left(wanted, grpc=False)
