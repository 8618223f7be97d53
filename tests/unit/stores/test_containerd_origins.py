"""containerd's labels name an object's repositories without their ports, and no other registry takes their place."""

import pytest

from mirror.core.oci import Repository
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.containerd.origins import EXACT_LABEL, read_origins

PLAIN, PORTED, TENANTS = (Repository(f"corp.test{port}", "app") for port in ("", ":5000", ":6000"))
IPV6 = Repository("[fd00::7]:5000", "app")
PULLED = {f"{SOURCE_LABEL}corp.test": "app"}


@pytest.mark.parametrize(
    ("labels", "requested", "origins"),
    [
        pytest.param(PULLED, [], {PLAIN}, id="a direct pull"),
        pytest.param(PULLED, [PORTED], {PORTED}, id="the port of a running pull"),
        pytest.param(PULLED, [PORTED, TENANTS], set(), id="two ports"),
        pytest.param(PULLED, [Repository("evil.test", "app")], {PLAIN}, id="a request is no origin"),
        pytest.param({}, [PORTED], set(), id="a request without a label"),
        pytest.param(PULLED | {f"{EXACT_LABEL}{PORTED}": "1"}, [TENANTS], {PORTED}, id="an exact label"),
        pytest.param({f"{SOURCE_LABEL}corp.test:5000": "app"}, [], {PORTED}, id="a spare copy"),
        pytest.param({f"{SOURCE_LABEL}fd00::7": "app"}, [IPV6], {IPV6}, id="an IPv6 address"),
        pytest.param({f"{SOURCE_LABEL}corp.test": "app,b"}, [PLAIN], {PLAIN}, id="a name that only listed it"),
        pytest.param(PULLED | {f"{EXACT_LABEL}{IPV6}": "1"}, [], {IPV6}, id="the same beside an exact label"),
        pytest.param({SOURCE_LABEL: "x", f"{SOURCE_LABEL}bad host": "x", EXACT_LABEL: "1"}, [], set(), id="malformed"),
    ],
)
def test_the_origins_of(labels, requested, origins):
    assert read_origins(labels, requested) == origins
