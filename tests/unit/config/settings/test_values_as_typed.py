"""Values work as people type and paste them, or the message says what to write."""

from pathlib import Path

import pytest

from mirror.config.settings.settings import load
from mirror.core.oci import InvalidReferenceError, image_name
from mirror.core.options import SettingsError


@pytest.mark.parametrize(
    ("text", "seeds"),
    [
        ("10.0.0.7", ("10.0.0.7:29993",)),
        ("10.0.0.7\n10.0.0.8:1\n", ("10.0.0.7:29993", "10.0.0.8:1")),
        ("seeds.corp, lease:a", ("seeds.corp:29993", "lease:a")),
        ("fd00::7,[fd00::8],[fd00::9]:1", ("[fd00::7]:29993", "[fd00::8]:29993", "[fd00::9]:1")),
        ("\ufeff# rack 1\r\n10.0.0.7:1\r\n", ("10.0.0.7:1",)),
        ("https://example.com/seeds#a", ("https://example.com/seeds#a",)),
    ],
)
def test_a_seed_without_a_port_has_the_default_one(text: str, seeds: tuple[str, ...]) -> None:
    assert load({"seeds": text}, {}, None).seeds == seeds


@pytest.mark.parametrize("text", ["29993", ":29993", "10.0.0.7:", "10.0.0.7:0", "10.0.0.0/24", "[fd00::7", "<html>"])
def test_an_invalid_seed_is_refused(text: str) -> None:
    with pytest.raises(SettingsError, match="port"):
        load({"seeds": text}, {}, None)


@pytest.mark.parametrize(
    ("text", "size"),
    [("1.5G", 1_500_000_000), ("512Mi", 2**29), ("0.5 GiB", 2**29), ("1.001k", 1001), ("4.35T", 4350 * 10**9)],
)
def test_a_size_can_have_a_fraction(text: str, size: int) -> None:
    assert load({"spool_bytes_max": text}, {}, None).spool_bytes_max == size


@pytest.mark.parametrize("text", ["1.5", "1.G", "1,5G", "-1G", "500m"])
def test_an_invalid_size_is_refused(text: str) -> None:
    with pytest.raises(SettingsError, match=r"1\.5G"):
        load({"spool_bytes_max": text}, {}, None)


def test_images_from_a_file_saved_on_windows_are_the_same_images() -> None:
    images = ("docker.io/library/rust:1", "docker.io/library/httpd:2")
    assert load({"prefetch_images": "\ufeffrust:1\r\nhttpd:2\r\n"}, {}, None).prefetch_images == images
    assert (image_name("\ufeffrust:1\r"), image_name("httpd:2\r")) == images


def test_a_wrong_image_name_is_quoted() -> None:
    with pytest.raises(InvalidReferenceError, match=r"'rust:1\\t'"):
        image_name("rust:1\t")


@pytest.mark.parametrize(("last", "reason"), [("app:v0", "at most 100 images"), ("App:v1", "'App:v1'")])
def test_the_reason_for_refusing_a_long_list_is_not_buried(last: str, reason: str) -> None:
    images = [*(f"registry.example.com/team/app:v{number}" for number in range(400)), last]
    with pytest.raises(SettingsError, match=reason) as refusal:
        load({"prefetch_images": ",".join(images)}, {}, None)
    assert len(str(refusal.value)) < 500


def test_the_error_for_a_setting_inside_a_table_says_to_move_it(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text('[registries."registry.corp"]\nauthorize = "upstream"\n\nprefetch_images = ["nginx"]\n')
    with pytest.raises(SettingsError, match=r"line 4: .* move prefetch_images above the first \[table\]"):
        load({}, {}, file)
