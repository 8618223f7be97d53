"""URLs of registries and of their redirects."""

import pytest

from mirror.upstream.urls import Origin, Url

BASE = Url.parse("https://registry.test/v2/lib/app/blobs/x?ns=a")


@pytest.mark.parametrize(
    ("location", "whole"),
    [
        ("/a/b?c=%2F&d", "https://registry.test/a/b?c=%2F&d"),
        ("y", "https://registry.test/v2/lib/app/blobs/y"),
        ("../y", "https://registry.test/v2/lib/app/y"),
        ("?ns=b", "https://registry.test/v2/lib/app/blobs/x?ns=b"),
        ("//Storage.test:444/a", "https://storage.test:444/a"),
        ("HTTP://storage.test:80?a#b", "http://storage.test/?a"),
        ("https://storage.test:8443/a//./b?", "https://storage.test:8443/a//./b?"),
        ("https://[::1]:5000/a b\r\nX: é\udcff", "https://[::1]:5000/a%20b%0D%0AX:%20%C3%A9%FF"),
        ("https://bücher.test/", "https://xn--bcher-kva.test/"),
    ],
)
def test_a_redirect_is_resolved_against_the_current_url(location, whole):
    url = BASE.join(location)
    assert f"{url.origin}{url.target}" == whole


@pytest.mark.parametrize(
    "location",
    ["gopher://x", "file:///etc/passwd", "http://a b/", "http://a:0", "http://a:x", "http://[::1", "http://@"],
)
def test_a_url_without_a_valid_server_is_refused(location):
    with pytest.raises(ValueError, match=r"URL|Port"):
        BASE.join(location)


def test_credentials_in_a_url_are_not_part_of_its_origin():
    assert Url.parse("http://a.test:b@c.test/") == (Origin("http", "c.test", 80), "/", "Basic YS50ZXN0OmI=")
