"""Running the kubelet's credential provider, here a stand-in that can misbehave."""

import asyncio
import json
from pathlib import Path

import pytest

from mirror.config.settings.settings import load
from mirror.core.oci import Repository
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


@pytest.mark.parametrize("value", ['["/my bin/p", "--a=b,c"]', "\"'/my bin/p' --a=b,c\""])
def test_the_setting_is_a_command_line_or_an_array(tmp_path, value):
    (file := tmp_path / "skvaller.toml").write_text(f"prefetch_provider = {value}")
    assert split_command(load({}, {}, file).prefetch_provider) == ({}, ["/my bin/p", "--a=b,c"])


@pytest.mark.parametrize("value", ["true", "provider get", "A=b", "/bin/p 'open"])
def test_an_invalid_command_is_refused(value):
    with pytest.raises(SettingsError, match="absolute path"):
        load({"prefetch_provider": value}, {}, None)
