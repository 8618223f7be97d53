"""The agent passes no host that the runtime would have asked, and applies a host's TLS settings to no other."""

import asyncio
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from mirror.config.runtimes.existing_hosts import read_existing_hosts, read_hosts
from mirror.config.runtimes.podman_mirrors import read_podman_mirrors
from mirror.config.settings.settings import load
from mirror.core.errors import NotFoundError
from mirror.core.oci import Repository
from mirror.upstream.endpoints import Registries
from tests.support.serving import answering, scripted
from tests.support.upstreams import upstream_of
from tests.unit.upstream.scripted_layer import LAYER, REGISTRY, blob, giving, read

PORT = 29990
AGENT = f'{{location = "127.0.0.1:{PORT}/{REGISTRY}"}}'


def with_hosts(text: str, directory: Path, rule: str = "") -> Registries:
    rules = load({}, {}, directory / "skvaller.toml", f'[registries."{REGISTRY}"]\n{rule}').registries
    return Registries({REGISTRY: rules[REGISTRY].endpoints}, {REGISTRY: read_hosts(REGISTRY, text, directory, PORT)})


@pytest.mark.parametrize(("status", "goes_on"), [(400, False), (403, False), (404, True), (503, True)])
async def test_a_cache_is_passed_only_if_the_runtimes_certificate_would_not_help(status, goes_on, tmp_path) -> None:
    async with scripted(answering(f"{status} No", ["Content-Length: 0"])) as cache, scripted(giving(LAYER)) as registry:
        hosts = read_hosts(
            REGISTRY, f'server = "{registry.url}"\n[host."{cache.url}"]\nclient = "gone"', tmp_path, PORT
        )
        hosts = replace(hosts, mirrors=(replace(hosts.mirrors[0], tls_first=False),))
        async with upstream_of(Registries({}, {REGISTRY: hosts})) as upstream:
            [result] = await asyncio.gather(read(upstream, blob(LAYER)), return_exceptions=True)
            assert bool(upstream.bypasses.describe()) != goes_on
    assert (type(result), bool(registry.heard)) == (bytes if goes_on else NotFoundError, goes_on)


@pytest.mark.parametrize(
    ("rule", "hosts"),
    [
        ('ca_file = "CA"', ["cache.test", "server.test"]),
        ('mirrors = [{url = "https://added.test"}]', ["added.test", "cache.test", "server.test"]),
        ('mirrors = [{url = "https://cache.test"}]', ["cache.test", "server.test"]),
        (f'url = "https://{REGISTRY}"', [REGISTRY]),
    ],
)
def test_only_a_rule_with_a_url_replaces_the_hosts_of_the_runtime(rule, hosts, tmp_path) -> None:
    trustme.CA().cert_pem.write_to_path(ca := tmp_path / "ca.pem")
    registries = with_hosts('server = "server.test"\n[host."cache.test"]', tmp_path, rule.replace("CA", str(ca)))
    expected = [(f"https://{host}", (ca,) * ("CA" in rule)) for host in hosts]
    assert [(each.url, each.ca_files) for each in registries.endpoints(REGISTRY)] == expected


def test_a_registry_that_is_listed_before_its_cache_is_asked_first(tmp_path) -> None:
    first, second, _ = with_hosts(f'[host."{REGISTRY}"]\n[host."cache.test"]', tmp_path).endpoints(REGISTRY)
    assert (first.url, second.url) == (f"https://{REGISTRY}", "https://cache.test")


@pytest.mark.parametrize("text", ['skip_verify = true\n[host."cache.test"]', '[host."cache.test"]\nskip_verify = true'])
def test_skip_verify_applies_only_to_the_token_server_of_its_own_host(text, tmp_path) -> None:
    registries, realms = with_hosts(text, tmp_path), ["https://a.test/token", "https://b.test/token"]
    for endpoint, realm in zip(registries.endpoints(REGISTRY), realms, strict=True):
        registries.challenged(REGISTRY, endpoint, realm)
        assert registries.token_server(REGISTRY, realm).skip_verify == endpoint.skip_verify
        assert not registries.token_server("other.test", realm).has_tls_settings


async def test_a_replaced_directory_is_read_again_unless_a_mount_still_shows_the_old_one(tmp_path) -> None:
    (root := tmp_path / "certs.d").mkdir()
    old = os.open(root, os.O_RDONLY)  # like a bind mount, it keeps the deleted directory
    shutil.rmtree(root)
    (root / REGISTRY).mkdir(parents=True)
    (root / REGISTRY / "hosts.toml").write_text('[host."cache.test"]')
    stale = Registries({}, read_existing_hosts(Path(f"/proc/self/fd/{old}"), PORT))
    os.close(old)
    assert read_existing_hosts(root, PORT)[REGISTRY].mirrors[0].url == "https://cache.test"
    assert stale.problem(REGISTRY)
    async with upstream_of(stale) as upstream:
        with pytest.raises(NotFoundError, match="was replaced"):
            await upstream.open(blob(LAYER))


def podman_asks(main: Path, name: str, *, is_podman: bool = True) -> list[str]:
    registries = Registries({})
    registries.replace({}, {}, podman=read_podman_mirrors(main, [PORT]))
    route = registries.route(replace(blob(LAYER, all_or_nothing=is_podman), repository=Repository(REGISTRY, name)))
    return [each.address(f"/v2/{name}/blobs/").removesuffix("/blobs/") for each in route[:-1] if each.resolves]


@pytest.mark.parametrize(
    ("path", "listed", "asked"),
    [
        ("", 'AGENT, {location = "c.test"}', ["https://c.test/v2/team/app"]),
        ("", 'AGENT, {location = "c.test/hub/", insecure = true}', ["http://c.test/v2/hub/team/app"]),
        ("/team", 'AGENT, {location = "c.test"}', ["https://c.test/v2/app"]),
        ("/team/app", 'AGENT, {location = "c.test/copy"}', ["https://c.test/v2/copy"]),
        ("/tea", 'AGENT, {location = "c.test"}', []),
        ("", 'AGENT, {location = "c.test", pull-from-mirror = "digest-only"}', []),
        ("", '{location = "c.test"}, AGENT', []),
        ("", '{location = "c.test"}', []),
        ("", "AGENT, {location = 1}", []),
        ("", "AGENT, 1", []),
    ],
)
def test_podmans_tags_go_to_the_mirrors_that_follow_the_agent(path, listed, asked, tmp_path) -> None:
    main = tmp_path / "registries.conf"
    table = f'\ufeff[[registry]]\r\nlocation = "{REGISTRY}{path}"\r\n'
    main.write_text(table + 'mirror = [{location = "replaced.test"}]')
    (tmp_path / "registries.conf.d").mkdir()
    (tmp_path / "registries.conf.d" / "zz.conf").write_text(f"{table}mirror = [{listed.replace('AGENT', AGENT)}]")
    assert podman_asks(main, "team/app") == asked
    assert podman_asks(main, "team/app", is_podman=False) == []


def test_a_rule_takes_no_credentials_from_the_runtimes_file_and_its_ca_is_checked(tmp_path) -> None:
    trustme.CA().cert_pem.write_to_path(ca := tmp_path / "ca.pem")
    keys = 'client = "ca.pem"\nheader = {Authorization = "Basic YTpi"}\n'
    text = f'skip_verify = true\n{keys}[host."cache.test"]\n{keys}'
    assert all(each.headers and each.client_certificates for each in with_hosts(text, tmp_path).endpoints(REGISTRY))
    endpoints = with_hosts(text, tmp_path, f'ca_file = "{ca}"').endpoints(REGISTRY)
    assert [(each.headers, each.client_certificates, each.skip_verify) for each in endpoints] == [((), (), False)] * 2
