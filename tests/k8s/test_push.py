"""The chart's values for pushed images."""

from __future__ import annotations

from mirror.settings.settings import load
from tests.k8s.test_chart import container, environment


def test_one_value_turns_push_on_and_keeps_containerd_from_asking_the_dns() -> None:
    assert not any("PUSH" in name for name in environment())
    values = "--set=push.enabled=true,push.expiryDays=7,push.registries={docker.io,*.example.com}"
    given = {name: value for name, value in environment(values).items() if "PUSH" in name}
    settings = load({"secret_file": "/secret"}, given, None)
    assert (settings.push, settings.push_bytes_max, settings.push_expiry_days) == (True, 10**10, 7)
    assert settings.push_registries == ("docker.io", "*.example.com")
    assert "--registry skvaller.internal=http://127.0.0.1:29990" in container("hosts", values)["args"][0]
