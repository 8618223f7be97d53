"""The mirror's address gets the signature settings that podman would use for the registry itself."""

import pytest
import yaml

from mirror.config.runtimes.podman import RegistriesConf, configure, review
from mirror.config.settings.registry_ports import RegistryPort

ATTACHED, NOT_ATTACHED = {"use-sigstore-attachments": True}, {"use-sigstore-attachments": False}
STORE, OLD_STORE = {"lookaside": "https://signatures.test"}, {"sigstore": "https://old.test"}
REGISTRY, PORT = "eu.hub.test:5000", "127.0.0.1:29996"


def write_scopes(directory, scopes):
    (directory / "registries.d").mkdir(exist_ok=True)
    (directory / "registries.d/signed.yaml").write_text(yaml.safe_dump({"docker": scopes}))


def configured(directory, registry=REGISTRY):
    """Configure the registry, with a port only if its name needs one, and return the scopes that were written."""
    ports = [RegistryPort(registry, 29996)] * (":" in registry)
    changes = configure(
        RegistriesConf(directory / "registries.conf", "http://127.0.0.1:29990", [registry], ports=ports)
    )
    assert not any(each.failed for each in changes)
    ours = directory / "registries.d/zz-skvaller.yaml"
    return yaml.safe_load(ours.read_text())["docker"] if ours.exists() else {}


@pytest.mark.parametrize(
    ("scopes", "expected"),
    [
        ({"*.hub.test": ATTACHED}, {PORT: ATTACHED}),
        ({"*.ub.test": ATTACHED, "*.eu.hub.test": STORE}, {}),
        ({"*.test": ATTACHED | STORE, "*.hub.test": NOT_ATTACHED}, {PORT: NOT_ATTACHED | STORE}),
        ({"*.test": ATTACHED | STORE, REGISTRY: OLD_STORE}, {PORT: ATTACHED | OLD_STORE}),
        ({"*.test": ATTACHED, f"{REGISTRY}/team": STORE}, {PORT: ATTACHED, f"{PORT}/team": STORE}),
        ({"*.test": ATTACHED, PORT: dict(ATTACHED)}, {}),
    ],
    ids=["wildcard", "no match", "narrower wildcard", "own entry", "repository", "the operator's entry for the port"],
)
def test_each_setting_comes_from_the_narrowest_scope(tmp_path, scopes, expected):
    write_scopes(tmp_path, scopes)
    assert configured(tmp_path) == expected


def test_a_registry_without_a_port_keeps_its_attachments_and_is_not_mirrored_with_a_lookaside(tmp_path):
    write_scopes(tmp_path, {"*.test": ATTACHED})
    assert configured(tmp_path, "hub.test") == {"127.0.0.1:29990/hub.test": ATTACHED}
    write_scopes(tmp_path, {"*.test": STORE})
    assert configured(tmp_path, "hub.test") == {}
    assert "signatures" in review(tmp_path / "registries.conf").skipped["hub.test"]


def test_a_scope_that_is_added_later_makes_the_configuration_outdated(tmp_path):
    configured(tmp_path)
    write_scopes(tmp_path, {"other.test": ATTACHED})
    assert not review(tmp_path / "registries.conf").outdated
    write_scopes(tmp_path, {REGISTRY: ATTACHED})
    assert review(tmp_path / "registries.conf").outdated
    configured(tmp_path)
    assert not review(tmp_path / "registries.conf").outdated
