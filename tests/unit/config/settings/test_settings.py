"""Settings are read from flags, environment and file, and refused with the reason."""

from dataclasses import fields
from pathlib import Path

import pytest
import trustme

from mirror.config.settings.settings import Settings, environment_warnings, load
from mirror.core.options import SettingsError
from mirror.pull.policy import Authorize, RegistryPolicy, Tags
from mirror.upstream.endpoints import Endpoint, Registries


def test_flags_override_the_environment_which_overrides_the_file(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text("client_port = 1001\npeer_port = 1002\nrouter_port = 1003\n")
    settings = load({"client_port": "3001"}, {"SKVALLER_CLIENT_PORT": "2001", "SKVALLER_PEER_PORT": "2002"}, file)
    assert (settings.client_port, settings.peer_port, settings.router_port) == (3001, 2002, 1003)
    assert settings.publish_port == 29992


def test_lists_and_registries_are_parsed_alike_from_the_file_and_from_flags(tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    trustme.CA().cert_pem.write_to_path(str(ca))
    file = tmp_path / "skvaller.toml"
    file.write_text(
        'seeds = ["10.0.0.1:29993", "[fd00::1]:29993"]\ncontainerd_namespaces = ["k8s.io", "moby"]\n'
        f'[registries."docker.io"]\nurl = "https://cache.example.com/"\nca_file = "{ca}"\n'
    )
    from_file = load({}, {}, file)
    from_flags = load(
        {
            "seeds": "10.0.0.1:29993,[fd00::1]:29993",
            "containerd_namespaces": "k8s.io moby",
            "registries": f"docker.io=https://cache.example.com,ca_file={ca}",
        },
        {},
        None,
    )
    assert from_file.seeds == from_flags.seeds == ("10.0.0.1:29993", "[fd00::1]:29993")
    assert from_file.containerd_namespaces == from_flags.containerd_namespaces == ("k8s.io", "moby")
    assert from_file.registries == from_flags.registries
    assert from_file.registries["docker.io"].endpoints == (Endpoint("https://cache.example.com", ca_files=(ca,)),)


@pytest.mark.parametrize(
    ("name", "value", "allowed"),
    [
        ("client_port", "0", "1 to 65535"),
        ("client_port", "http", "1 to 65535"),
        ("client_address", "10.0.0.1", "loopback"),
        ("address", "node-1", "IPv4 or IPv6"),
        ("seeds", "29993", "host:port"),
        ("seeds", "::1:29993", "host:port"),
        ("store", "docker", "auto, oci-layout, containerd"),
        ("layout_bytes_max", "ten", "10Gi"),
        ("layout_dir", "images", "absolute path"),
        ("log_level", "loud", "debug, info"),
        ("grace_s", "-1", "0 to 3600"),
        ("grace_s", "nan", "0 to 3600"),
        ("name", "a\x00b", "characters"),
        ("registries", "docker.io", "NAME=URL"),
        ("registries", "docker.io=ftp://x", "http"),
        ("registries", "a/b=https://x", "name of a registry"),
        ("registries", "docker.io=https://user:pw@x", "without credentials"),
        ("registries", "docker.io=https://x,ca_file=/nowhere", "not a file"),
    ],
)
def test_a_wrong_value_is_refused_with_its_name_the_value_and_what_is_allowed(
    name: str, value: str, allowed: str
) -> None:
    with pytest.raises(SettingsError) as refusal:
        load({name: value}, {}, None)
    assert f"--{name.replace('_', '-')}" in str(refusal.value)
    assert repr(value.replace("user:pw@", "")) in str(refusal.value)
    assert allowed in str(refusal.value)
    with pytest.raises(SettingsError, match=f"SKVALLER_{name.upper()}"):
        load({}, {f"SKVALLER_{name.upper()}": value}, None)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("client_prot = 1\n", "client_prot"),
        ("client_port = 70000\n", "client_port"),
        ("client_port =\n", "line 1"),
        ('registries = "x"\n', "registries"),
        ('[registries."docker.io"]\nurk = "https://x"\n', "docker.io"),
        ('[registries."docker.io"]\nurl = "x"\n', "docker.io"),
    ],
)
def test_an_invalid_file_is_refused_with_the_location_of_the_error(tmp_path: Path, text: str, named: str) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text(text)
    with pytest.raises(SettingsError) as refusal:
        load({}, {}, file)
    assert str(file) in str(refusal.value)
    assert named in str(refusal.value)


@pytest.mark.parametrize("text", ["client_port =\u00a01001", "name = \u201cnode-1\u201d"])
def test_a_typographic_space_or_quotation_mark_is_named_in_the_error(tmp_path: Path, text: str) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text(f"mirroring = true\r\n{text}\r\n")
    with pytest.raises(SettingsError, match=r"line 2, .*U\+(00A0|201C) with a (space|plain quotation mark)"):
        load({}, {}, file)


def test_choices_are_case_insensitive() -> None:
    settings = load({"log_level": "INFO", "registries": "docker.io=https://x,tags=Cluster"}, {}, None)
    assert settings.log_level == "info"
    assert settings.registries["docker.io"].policy.tags is Tags.CLUSTER


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="nowhere"):
        load({}, {}, tmp_path / "nowhere.toml")


def test_without_a_secret_an_agent_listens_on_loopback_only(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="secret_file"):
        load({"address": "10.0.0.7"}, {}, None)
    settings = load({"address": "10.0.0.7", "secret_file": str(tmp_path / "secret")}, {}, None)
    assert settings.advertise_address == "10.0.0.7"


def test_the_unspecified_address_cannot_be_advertised(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="advertise_address"):
        load({"address": "0.0.0.0", "secret_file": str(tmp_path / "secret")}, {}, None)


def test_two_equal_ports_are_refused() -> None:
    with pytest.raises(SettingsError, match="differ"):
        load({"client_port": "29991"}, {}, None)


def test_every_setting_has_a_help_text() -> None:
    for setting in fields(Settings):
        assert setting.metadata["help"].endswith("."), setting.name


FILE = """
[registries."*"]
tags = "cluster"
[registries."*.corp"]
authorize = "upstream"
[registries."docker.io"]
url = "https://old.example"
exclude = ["*:latest"]
"""


def test_a_flag_replaces_a_registrys_url_and_keeps_the_files_rules(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text(FILE)
    flags = {"registries": "registry.corp:5000=https://10.1.2.3 docker.io=https://new.example,tags=never"}
    environment = {"SKVALLER_REGISTRIES": "docker.io=https://middle.example quay.io=https://quay.example"}
    registries = load(flags, environment, file).registries
    assert [each.url for each in registries["docker.io"].endpoints] == ["https://new.example"]
    assert registries["docker.io"].policy == RegistryPolicy(exclude=("*:latest",), tags=Tags.NEVER)
    assert [each.url for each in registries["quay.io"].endpoints] == ["https://quay.example"]
    assert registries["quay.io"].policy == RegistryPolicy(tags=Tags.CLUSTER)
    corp = registries["registry.corp:5000"]
    assert [each.url for each in corp.endpoints] == ["https://10.1.2.3"]
    assert corp.policy == RegistryPolicy(tags=Tags.CLUSTER, authorize=Authorize.UPSTREAM)
    assert registries["*.corp"].policy.authorize is Authorize.UPSTREAM


def test_sizes_have_units() -> None:
    assert load({"layout_bytes_max": "10Gi"}, {}, None).layout_bytes_max == 10 * 2**30
    assert load({"layout_bytes_max": "5 GB"}, {}, None).layout_bytes_max == 5 * 10**9


def test_docker_io_defaults_to_its_api_host() -> None:
    assert Registries({}).endpoints("docker.io") == (Endpoint("https://registry-1.docker.io"),)
    assert Registries({}).endpoints("ghcr.io") == (Endpoint("https://ghcr.io"),)
    assert Registries({"docker.io": (Endpoint("http://cache"),)}).endpoints("docker.io") == (Endpoint("http://cache"),)


@pytest.mark.parametrize("text", ["[", "x = " + "[" * 5000, "x = " + "1" * 5000, b"\xff"], ids=range(4))
def test_a_file_that_is_not_toml_is_refused(tmp_path: Path, text: str | bytes) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(SettingsError, match=str(file)):
        load({}, {}, file)


def test_an_empty_variable_is_treated_as_unset(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text('zone = "a"\nseeds = ["10.0.0.7:29993"]\n')
    empty = {f"SKVALLER_{setting.name.upper()}": "" for setting in fields(Settings)}
    assert load({}, empty, file) == load({}, {}, file)
    assert load({"zone": ""}, {}, file).zone == "", "a flag is not left empty by chance"


def test_variables_from_a_file_with_crlf_are_read_without_it() -> None:
    environment = {"SKVALLER_CLIENT_PORT": "1001\r", "SKVALLER_NAME": "node-1\r", "SKVALLER_SEEDS": "a:1\r"}
    settings = load({}, environment, None)
    assert (settings.client_port, settings.name, settings.seeds) == (1001, "node-1", ("a:1",))


def test_the_variables_of_a_kubernetes_service_are_ignored() -> None:
    """Kubernetes creates them for a Service called `skvaller-metrics`, in each pod of its namespace."""
    environment = {
        "SKVALLER_METRICS_PORT": "tcp://10.96.0.7:29994",
        "SKVALLER_METRICS_PORT_29994_TCP": "tcp://10.96.0.7:29994",
        "SKVALLER_METRICS_PORT_29994_TCP_ADDR": "10.96.0.7",
        "SKVALLER_METRICS_SERVICE_HOST": "10.96.0.7",
        "SKVALLER_METRICS_SERVICE_PORT_METRICS": "29994",
        "SKVALLER_PORT": "tcp://10.96.0.8:80",
    }
    assert load({}, environment, None).metrics_port == 29994
    assert environment_warnings(environment) == []


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("SKVALLER_CLIENT_PROT", "SKVALLER_CLIENT_PORT"),
        ("SKVALLER_SEED", "SKVALLER_SEEDS"),
        ("SKVALER_SEEDS", "SKVALLER_SEEDS"),
        ("skvaller_zone", "SKVALLER_ZONE"),
        ("SKVALLER_CONFIG_FILE", "SKVALLER_CONFIG"),
    ],
)
def test_a_misspelt_variable_causes_a_warning_with_the_nearest_name(variable: str, meant: str) -> None:
    (remark,) = environment_warnings({variable: "x", "SKVALLER_CONFIG": "/x", "SKVALLER_NAME": "a", "PATH": "/bin"})
    assert variable in remark
    assert f"did you mean {meant}?" in remark


def test_a_misspelt_key_is_refused_with_the_nearest_name(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    for text, meant in {"client_prot = 1": "client_port", '[registries."docker.io"]\nexcludes = []': "exclude"}.items():
        file.write_text(text)
        with pytest.raises(SettingsError, match=rf"did you mean {meant}\?"):
            load({}, {}, file)


@pytest.mark.parametrize(
    "clean",
    [
        'client_port = 1001\nseeds = ["10.0.0.7:29993"]\n[registries."docker.io"]\ntags = "cluster"\n',
    ],
)
def test_a_file_means_the_same_however_an_editor_saves_it(tmp_path: Path, clean: str) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text(clean)
    settings = load({}, {}, file)
    assert settings.client_port == 1001
    for text in (
        "\ufeff" + clean,
        clean.replace("\n", "\r\n"),
        "\ufeff# ours\r\n\r\n" + clean.replace("\n", "  # x\r\n\r\n"),
    ):
        file.write_bytes(text.encode())
        assert load({}, {}, file) == settings


def test_content_can_be_validated_before_its_file_exists(tmp_path: Path) -> None:
    file = tmp_path / "skvaller.toml"
    assert load({}, {}, file, "client_port = 929\n").client_port == 929
    with pytest.raises(SettingsError, match=f"{file}.*line 2.*client_port"):
        load({}, {}, file, "\nclient_port = 'x'\n")
