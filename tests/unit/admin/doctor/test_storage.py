"""A full disk, pushed images in danger and a registry that only the runtime reaches each give one finding."""

from dataclasses import replace
from pathlib import Path

import pytest

from mirror.admin.api.disks import answer_disks
from mirror.admin.doctor import Level, diagnose
from mirror.config.settings.settings import Settings
from mirror.core.disk import Disk, DiskGuard, Space
from mirror.upstream.bypasses import Cause
from tests.unit.admin.doctor.healthy_node import WELL, agent

IMAGE = {"name": "skvaller.internal/app:v1", "holders": ["a"], "copies_wanted": 3, "declined": {}}


def complaints(**changes) -> list[tuple[Level, str]]:
    findings = diagnose(replace(WELL, **changes))
    return [(each.level, f"{each.what} {each.remedy}") for each in findings if each.level is not Level.OK]


@pytest.mark.parametrize(
    ("pushed", "level", "words"),
    [
        ({"problem": "push_dir is read-only"}, Level.WARNING, "push_dir is read-only"),
        ({"draining": True}, Level.HINT, "--undo"),
        ({"drained": ["b"]}, Level.HINT, "are drained: b"),
        ({"keepers": 1, "images": [IMAGE]}, Level.WARNING, "drain --undo"),
        ({"keepers": 0}, Level.WARNING, "push_nodes"),
        ({"images": [IMAGE], "used_percent": {"a": 80, "no-holder": 100}}, Level.WARNING, "used up on a (80 %)."),
        ({"images": [IMAGE] * 4, "images_max": 5}, Level.WARNING, "4 of at most 5"),
        ({"images": [IMAGE | {"declined": {"b": "it is full"}}]}, Level.WARNING, "b declines a copy: it is full"),
        ({"images": [IMAGE | {"lost": True, "declined": {"b": "x"}}] * 5}, Level.PROBLEM, "app:v1 and 2 more"),
    ],
)
def test_each_risk_to_pushed_images_is_reported(pushed: dict, level: Level, words: str) -> None:
    [(found, text)] = complaints(pushed=pushed)
    assert found is level
    assert words in text


def test_copies_that_are_still_being_made_are_no_finding() -> None:
    assert complaints(pushed={"images": [IMAGE]}) == []


async def test_a_directory_past_the_guards_limit_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(directory: Path) -> Disk:
        return Disk(1, Space(10**11, 10**6), Space(10**10 if directory.name == "full" else 10**11, 10**6))

    monkeypatch.setattr(Disk, "of", measure)
    settings = Settings(
        secret_file=Path("/s"), push=True, push_dir=Path("/full"), store="containerd", layout_dir=Path("/a/full")
    )
    full = (await answer_disks(DiskGuard(kubelet=True), settings, layout_bytes=lambda: 0)({}))["full"]
    [(level, text)] = complaints(full_directories=full, pushed={"problem": "no space"})
    assert level is Level.WARNING
    assert "/full is short of space: not enough free space" in text
    assert "set push_dir" in text


@pytest.mark.parametrize(
    ("why", "cure"),
    [
        ("the certificate is not trusted", "CA"),
        ("it timed out", "HTTPS_PROXY"),
        ("the name r.test cannot be resolved", "/etc/hosts"),
        ("the connection was closed before the TLS handshake ended", "old ciphers"),
    ],
)
def test_a_registry_that_only_the_runtime_reaches_is_reported_with_its_remedy(why: str, cure: str) -> None:
    [(level, text)] = complaints(agent=agent(cut_off_registries={"r.test": why}, silent_registries={"r.test": why}))
    assert level is Level.WARNING
    assert why in text
    assert cure in text


@pytest.mark.parametrize(
    ("why", "cause"),
    [
        ("the certificate is not trusted: EE certificate key too weak", "too short"),
        ("the certificate is not trusted: CA certificate key too weak", "too short"),
        ("TLS failed to r.test:443: dh key too small", "too short"),
        ("TLS failed to r.test:443: sslv3 alert handshake failure", "old ciphers"),
        ("TLS failed to r.test:443: ssl/tls alert handshake failure", "old ciphers"),
    ],
)
def test_a_short_key_or_an_old_cipher_is_named_instead_of_a_missing_ca(why: str, cause: str) -> None:
    for report in (
        {"cut_off_registries": {"r.test": why}},
        {"silent_registries": {"r.test": why}},
        {"bypasses": [Cause.CACHE_TLS.describe("r.test", why)]},
    ):
        [(_, text)] = complaints(agent=agent(**report))
        assert cause in text
        assert "ca_file" not in text


def test_a_spool_without_disk_space_does_not_fail_the_check_of_a_healthy_node() -> None:
    [(level, _)] = complaints(full_directories=[{"setting": "spool_dir", "directory": "/spool", "reason": "full"}])
    assert level is Level.HINT


@pytest.mark.parametrize(("held_gb", "free_gb", "is_reported"), [(1, 1, True), (9, 3, True), (2, 9, False)])
async def test_a_nearly_full_disk_is_reported_with_what_the_store_holds(monkeypatch, held_gb, free_gb, is_reported):
    monkeypatch.setattr(Disk, "of", lambda _: Disk(1, Space(20 * 10**9, 10**6), Space(free_gb * 10**9, 10**6)))
    settings = Settings(store="oci-layout", layout_dir=Path("/my images"))
    disks = await answer_disks(DiskGuard(kubelet=False), settings, lambda: held_gb * 10**9)({})
    text = " ".join(text for _, text in complaints(full_directories=disks["full"], layout=disks["layout"]))
    assert (f"holds {held_gb},000 MB" in text) == ("find '/my images/blobs' -type f -delete" in text) == is_reported


def test_a_failing_cache_is_named_instead_of_the_agents_network() -> None:
    error = "the cache c.test has failed: it answered 500"
    [(_, text)] = complaints(agent=agent(cut_off_registries={"r.test": "refused"}, failing_caches={"r.test": error}))
    assert error in text
    assert "The runtime reaches" not in text
    assert "HTTPS_PROXY" not in text
