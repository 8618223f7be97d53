"""The agent reaches registries as the operator's hosts.toml files say, in every form that containerd supports."""

from pathlib import Path
from typing import Any

import pytest

from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.config.runtimes.existing_hosts import read_existing_hosts, read_hosts
from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.oci import Kind, Repository, parse_reference
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from tests.support.serving import answering, scripted
from tests.support.upstreams import upstream_of

PORT = 29990
CACHE = "https://cache.corp"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    for name in ("ca.pem", "more.pem", "client.pem", "client.key"):
        (tmp_path / name).write_text("x")
    return tmp_path


def read(text: str, directory: Path, name: str = "registry.corp") -> ExistingHosts:
    return read_hosts(name, text, directory, PORT)


CASES = {
    "nothing": ("", ExistingHosts()),
    "server": ('server = "https://10.1.2.3"', ExistingHosts((), Endpoint("https://10.1.2.3"))),
    "server without scheme": ('server = "10.1.2.3:5000"', ExistingHosts((), Endpoint("https://10.1.2.3:5000"))),
    "docker.io as people write it": (
        'server = "https://docker.io"',
        ExistingHosts((), Endpoint("https://registry-1.docker.io")),
    ),
    "a cache": (f'[host."{CACHE}"]', ExistingHosts((Endpoint(CACHE),))),
    "two caches in their order": (
        f'[host."{CACHE}"]\n[host."http://b.corp/"]',
        ExistingHosts((Endpoint(CACHE), Endpoint("http://b.corp"))),
    ),
    "a cache that resolves no tags": (
        f'[host."{CACHE}"]\ncapabilities = ["pull"]',
        ExistingHosts((Endpoint(CACHE, resolves=False),)),
    ),
    "a cache whose capabilities are left empty": (
        f'[host."{CACHE}"]\ncapabilities = []',
        ExistingHosts((Endpoint(CACHE),)),
    ),
    "capabilities in capitals": (
        f'[host."{CACHE}"]\ncapabilities = ["Pull"]',
        ExistingHosts((Endpoint(CACHE, resolves=False),)),
    ),
    "a host to push to": (f'[host."{CACHE}"]\ncapabilities = ["push"]', ExistingHosts()),
    "override_path": (
        f'[host."{CACHE}/v2/proxy"]\noverride_path = true',
        ExistingHosts((Endpoint(f"{CACHE}/v2/proxy", override_path=True),)),
    ),
    "skip_verify": (f'[host."{CACHE}"]\nskip_verify = true', ExistingHosts((Endpoint(CACHE, skip_verify=True),))),
    "headers": (
        f'[host."{CACHE}"]\n[host."{CACHE}".header]\nX-A = "1"\nX-B = ["2", "3"]',
        ExistingHosts((Endpoint(CACHE, headers=(("X-A", "1"), ("X-B", "2"), ("X-B", "3"))),)),
    ),
    "the registry by plain HTTP": (
        '[host."http://registry.corp"]',
        ExistingHosts((), Endpoint("http://registry.corp")),
    ),
    "the server with more said of it as a host": (
        'server = "https://10.1.2.3"\n[host."https://10.1.2.3"]\nskip_verify = true',
        ExistingHosts((), Endpoint("https://10.1.2.3", skip_verify=True)),
    ),
    "settings of the registry without a server": (
        'skip_verify = true\n[header]\nX-A = "1"',
        ExistingHosts((), Endpoint("https://registry.corp", skip_verify=True, headers=(("X-A", "1"),))),
    ),
    "names that are rewritten": (
        f'[host."{CACHE}/v2"]\n[host."{CACHE}/v2".rewrite]\n"^(.*)$" = "hub/$1"\n"(" = "x"',
        ExistingHosts((Endpoint(f"{CACHE}/v2", rewrites=(("^(.*)$", "hub/$1"),)),)),
    ),
    "a way back to the mirror": (
        f'[host."http://127.0.0.1:{PORT}"]\n[host."http://localhost:{PORT}"]',
        ExistingHosts(),
    ),
    "capabilities and a path without a server": ('capabilities = ["push"]\noverride_path = true', ExistingHosts()),
    "keys in capitals": (
        f'Server = "{CACHE}"\nSkip_Verify = true',
        ExistingHosts((), Endpoint(CACHE, skip_verify=True)),
    ),
    "names that begin like a scheme": ('server = "httpd.corp"\n[host."httpcache.corp"]', ExistingHosts()),
    "a path that needs cleaning": (f'[host."{CACHE}//a/../hub//v2/"]', ExistingHosts((Endpoint(f"{CACHE}/hub/v2"),))),
    "a Host header": (f'[host."{CACHE}".header]\nHost = "other.corp"', ExistingHosts((Endpoint(CACHE),))),
    "dial_timeout": (
        f'[host."{CACHE}"]\ndial_timeout = "1m.5s250ms"',
        ExistingHosts((Endpoint(CACHE, dial_timeout_s=60.75),)),
    ),
    "projects of the server": (
        f'server = "{CACHE}"\n[host."{CACHE}/approved"]\n[host."{CACHE}/proxy"]',
        ExistingHosts((Endpoint(f"{CACHE}/approved"),), Endpoint(f"{CACHE}/proxy"), fallback=Endpoint(CACHE)),
    ),
    "a project before the server's own": (
        f'server = "{CACHE}/v2/proxy"\noverride_path = true\n[host."{CACHE}/approved"]',
        ExistingHosts((Endpoint(f"{CACHE}/approved"),), Endpoint(f"{CACHE}/v2/proxy", override_path=True)),
    ),
    "the registry before another server": (
        f'server = "{CACHE}"\n[host."registry.corp"]',
        ExistingHosts((), Endpoint("https://registry.corp"), fallback=Endpoint(CACHE)),
    ),
    "another mirror on this machine": (
        '[host."http://127.0.0.1:30020"]',
        ExistingHosts((Endpoint("http://127.0.0.1:30020"),)),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_hosts_toml_is_read_as_containerd_reads_it(case: str, directory: Path) -> None:
    text, taken = CASES[case]
    assert read(text, directory) == taken


@pytest.mark.parametrize(
    ("text", "ca_files", "client"),
    [
        ('ca = "ca.pem"', ["ca.pem"], []),
        ('ca = ["ca.pem", "more.pem"]', ["ca.pem", "more.pem"], []),
        ('client = "client.pem"', [], [("client.pem", None)]),
        ('client = ["client.pem", "more.pem"]', [], [("client.pem", None), ("more.pem", None)]),
        ('client = [["client.pem", "client.key"]]', [], [("client.pem", "client.key")]),
        ('ca = "/nowhere.pem"\nclient = []', [], []),
    ],
)
@pytest.mark.parametrize("place", ["server", "host"])
def test_certificates_are_found_beside_the_file(
    text: str, ca_files: list[str], client: list[tuple[str, str | None]], place: str, directory: Path
) -> None:
    head = f'server = "{CACHE}"' if place == "server" else f'[host."{CACHE}"]'
    taken = read(f"{head}\n{text}", directory)
    endpoint = taken.itself if place == "server" else taken.mirrors[0]
    assert endpoint is not None
    assert endpoint.ca_files == tuple(directory / each for each in ca_files)
    assert endpoint.client_certificates == tuple((directory / a, directory / b if b else None) for a, b in client)


def test_the_server_of_default_replaces_every_registry(directory: Path) -> None:
    taken = read(f'server = "https://all.corp"\n[host."{CACHE}"]', directory, "_default")
    endpoints = Registries({}, {"_default": taken}).endpoints("ghcr.io")
    assert [(each.url, each.is_proxy) for each in endpoints] == [(CACHE, False), ("https://all.corp", True)]


K3S = "var/lib/rancher/k3s/agent/etc/containerd/certs.d"
GENERATED = "# File generated by rke2. DO NOT EDIT.\n\n"
REGISTRY = "https://registry.corp"


@pytest.mark.parametrize("name", ["registry.corp", "_default"])
@pytest.mark.parametrize(
    ("root", "text", "asked"),
    [
        (K3S, f'[host]\n[host."{CACHE}"]\n', [CACHE]),
        ("certs.d", f'{GENERATED}[host]\n[host."{CACHE}"]\n', [CACHE]),
        (K3S, f'[host."{CACHE}"]\n[host."{REGISTRY}"]\n', [CACHE, REGISTRY]),
        (K3S, f'{GENERATED}server = ""\n[host."{CACHE}"]\n', [CACHE, REGISTRY]),
        (K3S, f'[host."http://127.0.0.1:{PORT}"]\n', [REGISTRY]),
        (K3S, "", [REGISTRY]),
        ("certs.d", f'[host."{CACHE}"]\n', [CACHE, REGISTRY]),
    ],
)
def test_on_k3s_hosts_without_a_server_key_replace_the_registry(
    tmp_path: Path, name: str, root: str, text: str, asked: list[str]
) -> None:
    file = tmp_path / root / name / "hosts.toml"
    file.parent.mkdir(parents=True)
    file.write_text(text)
    configure(ConfigureOptions(tmp_path / root, f"http://127.0.0.1:{PORT}"))
    endpoints = Registries({}, read_existing_hosts(tmp_path / root, PORT)).endpoints("registry.corp")
    assert [each.url for each in endpoints if each.gives] == asked


def test_a_server_for_pushes_alone_is_not_asked(directory: Path) -> None:
    taken = read(f'server = "https://10.1.2.3"\ncapabilities = ["push"]\n[host."{CACHE}"]', directory)
    assert Registries({}, {"registry.corp": taken}).endpoints("registry.corp") == (Endpoint(CACHE),)


@pytest.mark.parametrize("name", ["registry.corp", "_default"])
@pytest.mark.parametrize(
    ("text", "reference", "asked"),
    [
        ('server = "URL"\ncapabilities = ["push"]', "sha256:" + "0" * 64, False),
        ('server = "URL"\n[host."URL"]\ncapabilities = ["pull"]', "v1", True),
        ('server = "URL"\ncapabilities = ["pull"]', "sha256:" + "0" * 64, True),
        ('server = "URL"\ncapabilities = ["pull"]', "v1", False),
        ('server = "URL"\ncapabilities = ["push"]\n[host."URL"]\ncapabilities = ["pull", "resolve"]', "v1", True),
    ],
)
async def test_a_registry_is_asked_for_what_its_capabilities_allow(
    name: str, text: str, reference: str, asked: bool, directory: Path
) -> None:
    request = Request(Repository("registry.corp", "lib/app"), Kind.MANIFEST, parse_reference(reference))
    async with scripted(answering("404 No", ["Content-Length: 0"])) as server:
        taken = read(text.replace("URL", server.url), directory, name)
        async with upstream_of(Registries({}, {name: taken})) as upstream:
            with pytest.raises(RefusedError if asked else UnavailableError, match="404" if asked else "not contacted"):
                await upstream.resolve(request)
        assert bool(server.heard) == asked


@pytest.mark.parametrize(
    ("name", "server", "is_proxy"),
    [
        ("registry.corp", "https://cache.corp/v2", True),
        ("registry.corp", "http://registry.corp", False),
        ("docker.io", "https://docker.io", False),
        ("docker.io", "https://registry-1.docker.io/v2", False),
        ("docker.io", "https://mirror.gcr.io", True),
    ],
)
def test_a_server_with_another_name_gets_the_registry_as_a_parameter(
    name: str, server: str, is_proxy: bool, directory: Path
) -> None:
    registries = Registries({}, {name: read(f'server = "{server}"', directory, name)})
    (itself,) = registries.endpoints(name)
    assert itself.is_proxy == is_proxy


def test_settings_of_default_apply_to_every_registry(directory: Path) -> None:
    registries = Registries({}, {"_default": read('ca = "ca.pem"', directory, "_default")})
    expected = Endpoint("https://ghcr.io", ca_files=(directory / "ca.pem",))
    assert registries.endpoints("ghcr.io") == (expected,)
    assert registries.endpoints("docker.io")[0].url == "https://registry-1.docker.io"
    assert registries.configured_urls == ()


@pytest.mark.parametrize(
    ("url", "more", "asked"),
    [
        ("https://a.corp", {}, "https://a.corp/v2/lib/app/manifests/v1"),
        ("https://a.corp/v2", {}, "https://a.corp/v2/lib/app/manifests/v1"),
        ("https://a.corp/proxy/v2", {}, "https://a.corp/proxy/v2/lib/app/manifests/v1"),
        ("https://a.corp/v2", {"override_path": True}, "https://a.corp/v2/lib/app/manifests/v1"),
        ("https://a.corp/v2", {"rewrites": (("^(.*)$", "hub/$1"),)}, "https://a.corp/v2/hub/lib/app/manifests/v1"),
        ("https://a.corp", {"rewrites": (("^lib/(?P<n>.*)", "${n}/$$$1x"),)}, "https://a.corp/v2/app/$/manifests/v1"),
        ("https://a.corp", {"rewrites": (("^x/", "y/"), ("lib", "z"))}, "https://a.corp/v2/z/app/manifests/v1"),
    ],
)
def test_an_endpoint_is_asked_where_containerd_and_k3s_ask_it(url: str, more: dict[str, Any], asked: str) -> None:
    assert Endpoint(url, **more).address("/v2/lib/app/manifests/v1") == asked
    assert Endpoint(url, **more).address("/v2/").endswith("/v2/")


@pytest.mark.slow
def test_thousands_of_registries_and_several_directories_are_taken_over(tmp_path: Path) -> None:
    for number in range(1500):
        (tmp_path / "a" / f"r{number}.corp").mkdir(parents=True)
        (tmp_path / "a" / f"r{number}.corp" / "hosts.toml").write_text(f'server = "http://r{number}.corp"')
    (tmp_path / "b" / "later.corp").mkdir(parents=True)
    (tmp_path / "b" / "later.corp" / "hosts.toml").write_text('\ufeffserver = "http://later.corp"\r\n')
    taken = read_existing_hosts(Path(f"{tmp_path}/a:{tmp_path}/b"), PORT)
    assert len(taken) == 1501
    assert taken["later.corp"].itself == Endpoint("http://later.corp")


def test_after_configure_the_agent_asks_the_hosts_that_were_there_before(tmp_path: Path) -> None:
    for name, text in {
        "registry.corp": f'server = "https://10.1.2.3"\n\n[host."{CACHE}"]\n  capabilities = ["pull"]\n',
        "other.corp:5000": '[host."http://other.corp:5000"]\n',
        "third.corp_5000_": '[host."http://third.corp:5000"]\n',
        "_default": f'[host."{CACHE}"]\n',
    }.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "hosts.toml").write_text(text)
    configure(ConfigureOptions(tmp_path, f"http://127.0.0.1:{PORT}"))
    registries = Registries({"set.corp": (Endpoint("https://set"),)}, read_existing_hosts(tmp_path, PORT))
    cache = Endpoint(CACHE)
    assert registries.endpoints("registry.corp") == (Endpoint(CACHE, resolves=False), Endpoint("https://10.1.2.3"))
    assert registries.endpoints("other.corp:5000") == (Endpoint("http://other.corp:5000"),)
    assert registries.endpoints("third.corp:5000") == (Endpoint("http://third.corp:5000"),)
    assert registries.endpoints("docker.io") == (cache, Endpoint("https://registry-1.docker.io"))
    assert registries.endpoints("set.corp") == (Endpoint("https://set"),), "what is set comes first"
    assert set(registries.configured_urls) == {
        "https://set",
        CACHE,
        "https://10.1.2.3",
        "http://other.corp:5000",
        "http://third.corp:5000",
    }


@pytest.mark.parametrize(
    "text",
    [
        "[",
        'host = "x"',
        'server = "ftp://x"',
        '[host."https://user:pw@x"]',
        "# <<< skvaller <<<\n",
        b"\xff",
        "x = " + "[" * 5000,
        'server = "https://x"\ncapabilities = true',
        f'[host."{CACHE}"]\ncapabilities = "pull"',
        f'[host."{CACHE}"]\ncapabilities = [1]',
        f'[host."{CACHE}"]\ncapabilities = ["pull", "fetch"]',
        f'[host."{CACHE}"]\nskip_verify = "true"',
        f'[host."{CACHE}"]\ndial_timeout = 5',
        f'[host."{CACHE}"]\ndial_timeout = "5"',
        f'[host."{CACHE}"]\nclient = [["only.pem"]]',
        f'[host."{CACHE}".header]\nX-Number = 1',
        f'[host]\n"{CACHE}" = {{skip_verify = true}}',
    ],
)
def test_unreadable_files_are_logged_and_left_to_a_runtime_that_may_read_them(
    text: str | bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "registry.corp" / "hosts.toml"
    file.parent.mkdir()
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    problem = Registries({}, read_existing_hosts(tmp_path, PORT)).problem("registry.corp")
    assert (str(file) in problem) == (text not in ("[", b"\xff"))
    assert str(file) in caplog.text


@pytest.mark.parametrize(
    "key", ["capabilities", "ca", "client", "header", "override_path", "skip_verify", "server", "dial_timeout"]
)
@pytest.mark.parametrize("value", ["true", "1", "2.5", '"x"', "[]", "[1, [true, {}]]", "{a = [{}]}", "1979-05-27"])
def test_an_invalid_value_in_one_file_does_not_affect_the_others(key: str, value: str, tmp_path: Path) -> None:
    for name, text in {
        "a.corp": f'{key} = {value}\n[host."{CACHE}"]\n',
        "b.corp": f'[host."{CACHE}"]\n{key} = {value}\n',
        "c.corp": f'[host]\n"{CACHE}" = {value}\n',
        "good.corp": f'[host."{CACHE}"]\n',
    }.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "hosts.toml").write_text(text)
    assert read_existing_hosts(tmp_path, PORT)["good.corp"] == ExistingHosts((Endpoint(CACHE),))


def test_without_the_directory_nothing_is_taken_over(tmp_path: Path) -> None:
    assert read_existing_hosts(tmp_path / "nowhere", PORT) == {}
