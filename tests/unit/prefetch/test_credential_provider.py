"""Running the kubelet's credential provider, here a stand-in that can misbehave."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from mirror.config.settings.settings import load
from mirror.core.oci import InvalidReferenceError, Repository, parse_image_name
from mirror.core.options import SettingsError, split_command
from mirror.prefetch import credential_provider
from mirror.prefetch.credential_provider import CredentialProvider, ProviderError
from tests.lab.credential_provider import CredentialProvider as StandIn
from tests.waiting import until

APP = Repository("registry.test", "team/app")


@pytest.fixture
def stand_in(tmp_path):
    return StandIn(tmp_path, {"*.test": ("node", "hunter2")})


async def test_the_provider_gets_its_request_and_arguments_but_no_secret_of_the_agent(stand_in, tmp_path, monkeypatch):
    for name in ("SKVALLER_REGISTRIES", "AWS_SECRET_ACCESS_KEY", "ANY"):
        monkeypatch.setenv(name, "s3cret")
    monkeypatch.setenv("HTTPS_PROXY", "http://me:s3cret@proxy.test")
    monkeypatch.setenv("AWS_REGION", "north")
    stand_in.run_first(f'(echo "$request"; echo "$2"; env) > {tmp_path}/seen')
    logins = await CredentialProvider(f"PROFILE=pull {stand_in.path} get 'a, $b'").ask(APP)
    assert logins == {"*.test": {"username": "node", "password": "hunter2"}}
    request, argument, *variables = (tmp_path / "seen").read_text().splitlines()
    assert (json.loads(request)["image"], argument) == ("registry.test/team/app", "a, $b")
    assert {"PROFILE=pull", "AWS_REGION=north"} <= set(variables)
    assert "s3cret" not in str(variables)


@pytest.mark.parametrize(
    ("commands", "cause"),
    [
        ("echo hunter2; echo hunter2 >&2; exit 3", "exited with status 3"),
        ("kill -9 $$", "killed by signal 9"),
        ("yes hunter2", "printed more than 1024 KiB"),
        ("echo hunter2", "not a CredentialProviderResponse"),
        ("echo []; exit", "not a CredentialProviderResponse"),
        ("""echo '{"kind": "CredentialProviderResponse", "auth": "hunter2"}'; exit""", "not a Credential"),
    ],
)
async def test_a_failure_names_its_cause_without_quoting_the_output(stand_in, commands, cause):
    stand_in.run_first(commands)
    with pytest.raises(ProviderError, match=cause) as failure:
        await CredentialProvider(str(stand_in.path)).ask(APP)
    assert "hunter2" not in str(failure.value)


@pytest.mark.parametrize(("name", "cause"), [("none", "does not exist"), ("response", "Permission denied")])
async def test_a_program_that_cannot_start_is_named(stand_in, name, cause):
    provider = CredentialProvider(str(stand_in.path.with_name(name)))
    assert provider.check()
    with pytest.raises(ProviderError, match=cause):
        await provider.ask(APP)


async def test_a_hanging_provider_times_out(stand_in, monkeypatch):
    monkeypatch.setattr(credential_provider, "RUN_S_MAX", 0.1)
    stand_in.hang()
    with pytest.raises(ProviderError, match="did not answer within"):
        await CredentialProvider(str(stand_in.path)).ask(APP)


async def test_a_cancelled_run_ends_the_programs_that_the_provider_has_started(stand_in, tmp_path):
    (file := tmp_path / "pid").touch()
    stand_in.run_first(f"sleep 600 & echo $! > {file}; wait")
    asking = asyncio.create_task(CredentialProvider(str(stand_in.path)).ask(APP))
    await until(file.read_text)
    asking.cancel()
    await until(lambda: not Path(f"/proc/{int(file.read_text())}/exe").exists())


@pytest.mark.parametrize(
    ("registry", "images", "is_for"),
    [
        ("1.dkr.ecr.eu-north-1.amazonaws.com", (), True),
        ("docker.io", (), False),
        ("1.dkr.ecr.eu-north-1.amazonaws.com.example", (), False),
        ("ecr.corp", ("*.corp/team",), True),
        ("ecr.corp", ("*.corp/other",), False),
    ],
)
def test_the_provider_of_ecr_is_only_for_ecr_unless_other_images_are_named(registry, images, is_for):
    assert CredentialProvider("/none/ecr-credential-provider", images).is_for(Repository(registry, "team/a")) == is_for


CLOUD_HOSTS = {
    "ecr-credential-provider": ["1.dkr.ecr.eusc-de-east-1.amazonaws.eu", "1.dkr-ecr-fips.us-east-1.on.aws"],
    "auth-provider-gcp": ["gcr.io", "eu.gcr.io", "europe-docker.pkg.dev", "container.cloud.google.com"],
    "acr-credential-provider": ["team.azurecr.io", "team.azurecr.cn", "team.westus.geo.azurecr.io"],
}


def test_each_provider_of_the_chart_is_asked_only_about_its_clouds_hosts():
    template = (Path(__file__).parents[3] / "k8s/chart/templates/_provider.tpl").read_text()
    commands = re.findall(r"(?m)^\w+: (/.+)$", template)
    hosts = [host + suffix for own in CLOUD_HOSTS.values() for host in own for suffix in ("", ".test", ":5000")]
    hosts += ["docker.io", "notgcr.io", "a.b.pkg.dev"]
    assert len(commands) == 4
    for provider in map(CredentialProvider, commands):
        asked = [host for host in hosts if provider.is_for(Repository(host, "gcr.io/app"))]
        assert asked == CLOUD_HOSTS[provider.path.name]


@pytest.mark.parametrize("separator", ["#", "?", "@", "\\", "%2f", " ", "\n", ":1@", "\u3002"])
def test_no_image_name_hides_another_host_in_the_part_that_a_wildcard_matches(separator):
    with pytest.raises(InvalidReferenceError):
        parse_image_name(f"other{separator}eu.gcr.io/app:v1")


@pytest.mark.parametrize("value", ['["/my bin/p", "--a=b,c"]', "\"'/my bin/p' --a=b,c\""])
def test_the_setting_is_a_command_line_or_an_array(tmp_path, value):
    (file := tmp_path / "skvaller.toml").write_text(f"prefetch_provider = {value}")
    assert split_command(load({}, {}, file).prefetch_provider) == ({}, ["/my bin/p", "--a=b,c"])


@pytest.mark.parametrize("value", ["true", "provider get", "A=b", "/bin/p 'open"])
def test_an_invalid_command_is_refused(value):
    with pytest.raises(SettingsError, match="absolute path"):
        load({"prefetch_provider": value}, {}, None)
