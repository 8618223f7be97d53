"""What `skvaller prefetch` and `top` print."""

import pytest

from mirror.cli import make_parser
from mirror.commands.prefetch import overview_lines, progress_text, result_lines, share
from mirror.commands.top import node_rows

IMAGE = "registry.test/lib/app:v1"


def node(name, state, reason="", *, done=0, total=0, seconds=0.0, present=False):
    sizes = {"bytes_done": done, "bytes_total": total}
    return {"name": name, "state": state, "reason": reason, "seconds": seconds, "present": present, **sizes}


def image(state, reason="", done=0, total=0, seconds=0.0):
    sizes = {"bytes_done": done, "bytes_total": total}
    return {"image": IMAGE, "state": state, "reason": reason, "seconds": seconds, **sizes}


def test_successful_nodes_are_counted_and_failed_ones_are_named():
    nodes = [
        node("a", "done", seconds=3.21),
        node("b", "done", present=True),
        node("c", "failed", "the disk is full"),
        node("d", "late", "a pod pulls an\x1bimage"),
        node("e", "working"),
    ]
    assert list(result_lines({"nodes": nodes})) == [
        "2 of 5 nodes have it; 1 fetched it, the slowest in 3.2 s",
        "c: failed: the disk is full",
        "d: late: a pod pulls an?image",
        "1 node was asked; `skvaller prefetch` shows the progress",
    ]
    assert list(result_lines({"nodes": nodes[1:2]})) == ["1 of 1 nodes have it; none had to fetch it"]


def test_progress_weighs_all_nodes_equally():
    nodes = [node("a", "done"), node("b", "working", done=5, total=10), node("c", "waiting"), node("d", "failed")]
    assert share(nodes) == (1 + 0.5 + 0 + 1) / 4
    assert progress_text(nodes) == "2 of 4 nodes, 5 B"
    assert share([]) == 0


def test_the_table_lists_all_jobs_and_top_omits_the_successful_ones():
    view = {
        "here": [image("done", seconds=2), image("pulling", done=10**6, total=2 * 10**6)],
        "nodes": [{"name": "b", "images": [image("failed", "the registry refuses it"), image("present")]}],
    }
    lines = list(overview_lines(view))
    assert len(lines) == 5
    assert lines[1].split() == ["this", "node", IMAGE, "done", "in", "2.0", "s"]
    assert lines[2].endswith("1.0 MB of 2.0 MB")
    assert [row[2] for row in node_rows(view, only_open=True)] == ["pulling", "failed"]
    assert list(overview_lines({"here": [], "nodes": []})) == ["no node is prefetching, or has prefetched recently"]


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("90s", 90), ("15m", 900), ("2h", 7200)])
def test_the_timeout_accepts_units(text, seconds):
    assert make_parser().parse_args(["prefetch", "a", "--timeout", text]).timeout == seconds
    with pytest.raises(SystemExit):
        make_parser().parse_args(["prefetch", "a", "--timeout", f"{text}x"])


def test_the_first_line_says_that_a_node_cannot_serve_the_image():
    first, _ = result_lines({"nodes": [node("a", "done", "no login", present=True), node("b", "done")]})
    assert first == "2 of 2 nodes can run it, but 1 cannot serve it to other nodes"
