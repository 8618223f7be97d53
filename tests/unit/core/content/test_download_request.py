"""A download starts from a client's request, and keeps its state from then on."""

from dataclasses import fields

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import Request


def test_a_download_starts_with_every_field_of_the_clients_request():
    values = {each.name: object() for each in fields(Request)}
    download = DownloadRequest.of(Request(**values))
    assert {name: getattr(download, name) for name in values} == values


def test_a_later_stage_sees_the_peers_that_an_earlier_one_has_tried():
    download = DownloadRequest.of(Request(None, None, None)).without(["gone"])
    later = DownloadRequest.of(download.in_part(None))
    download.missed.add("stale")
    assert (later.left_out, later.missed) == ({"gone"}, {"stale"})
