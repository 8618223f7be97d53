"""Proxies are chosen by Go's rules, which containerd uses."""

from base64 import b64decode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.core.errors import without_credentials
from mirror.upstream.proxies import Proxies
from mirror.upstream.urls import Url

PROXY = "http://proxy.corp:3128"


@pytest.mark.parametrize(
    ("value", "url"),
    [
        ("proxy.corp:3128", PROXY),
        (" http://proxy.corp:3128 ", PROXY),
        ("10.0.0.1:3128", "http://10.0.0.1:3128"),
        ("http://me:secret@proxy.corp:3128", "http://me:secret@proxy.corp:3128"),
        ("https://proxy.corp", "https://proxy.corp"),
        ("", None),
    ],
)
def test_a_proxy_is_a_url_or_a_host_with_a_port(value: str, url: str | None) -> None:
    assert Proxies.read({"HTTP_PROXY": value}).find("http://registry.corp") == url
    assert Proxies.read({"https_proxy": value}).find("https://registry.corp") == url


def test_each_scheme_has_its_proxy_and_upper_case_takes_precedence() -> None:
    proxies = Proxies.read({"HTTP_PROXY": "a:1", "http_proxy": "b:1", "https_proxy": "c:1", "HTTPS_PROXY": ""})
    assert (proxies.find("http://r.corp"), proxies.find("https://r.corp")) == ("http://a:1", "http://c:1")
    assert proxies.urls == ("http://a:1", "http://c:1")


@pytest.mark.parametrize(
    ("exceptions", "direct", "proxied"),
    [
        ("10.0.0.0/8, 127.0.0.0/8,.svc", ["10.1.2.3:5000", "r.svc"], ["11.1.2.3", "svc", "r.svc.corp"]),
        ("10.1.2.3", ["10.1.2.3", "10.1.2.3:5000"], ["10.1.2.4"]),
        ("10.1.2.3:5000", ["10.1.2.3:5000"], ["10.1.2.3"]),
        ("fd00::/8,[fd01::1]:5000", ["[fd00::1]", "[fd01::1]:5000"], ["[fe00::1]"]),
        ("corp.example", ["corp.example", "R.CORP.example", "r.corp.example:5000"], ["notcorp.example"]),
        (".corp.example", ["r.corp.example"], ["corp.example"]),
        ("*.corp.example", ["r.corp.example"], ["corp.example"]),
        ("corp.example:443", ["corp.example", "corp.example:443"], ["corp.example:5000"]),
        ("*", ["r.corp", "10.1.2.3"], []),
        (" , ,:,10.0.0.0/99", [], ["r.corp", "10.1.2.3"]),
        ("", ["localhost:5000", "127.0.0.1", "127.9.9.9:1", "[::1]:5000"], ["r.corp", "10.1.2.3"]),
    ],
)
def test_no_proxy_lists_names_addresses_and_networks(exceptions: str, direct: list[str], proxied: list[str]) -> None:
    proxies = Proxies.read({"HTTPS_PROXY": PROXY, "NO_PROXY": exceptions})
    assert [place for place in direct + proxied if proxies.find(f"https://{place}/v2/")] == proxied


@given(st.text(max_size=30), st.text(max_size=30))
def test_any_environment_can_be_read(proxy: str, exceptions: str) -> None:
    Proxies.read({"HTTP_PROXY": proxy, "NO_PROXY": exceptions}).find("http://registry.corp:5000")


@pytest.mark.parametrize("scheme", ["http://", "HTTP://", "Http://", ""])
@pytest.mark.parametrize("password", ["Winter#", "a/b?c", "a@b", "a:b c", "[x]", "wïnter"])
def test_a_proxy_password_needs_no_escaping_and_stays_out_of_messages(scheme: str, password: str) -> None:
    proxies = Proxies.read({"HTTPS_PROXY": f"{scheme}alice:{password}@proxy.corp:3128"})
    url = Url.parse(proxies.https)
    assert str(url.origin) == "http://proxy.corp:3128"
    assert b64decode(url.login.removeprefix("Basic ")).decode() == f"alice:{password}"
    assert without_credentials(proxies.https) == "http://proxy.corp:3128"
    assert "alice" not in repr(proxies)
