"""`doctor` says what the agent's login opens, and never shows the login."""

import json
from dataclasses import replace

from mirror.admin.api.logins import answer_logins
from mirror.admin.doctor import Level, diagnose
from mirror.config.settings.settings import Settings
from mirror.pull.policy import Authorize, Policy, RegistryPolicy
from tests.unit.admin.doctor.healthy_node import WELL


async def test_open_and_protected_hosts_and_a_useless_file_each_get_a_finding(tmp_path):
    login = {"username": "hidden-user", "password": "hidden-password"}
    hosts = ("https://index.docker.io/v1/", "corp.test/team", "vault.test")
    (tmp_path / "registry").write_text(json.dumps({"auths": dict.fromkeys(hosts, login)}))
    (tmp_path / "cache").write_text('{"auths": {"cache.test": {}}, "credsStore": "desktop"}')
    settings = Settings(registry_auth_file=tmp_path / "registry", cache_auth_file=tmp_path / "cache")
    policy = Policy({"vault.test": RegistryPolicy(authorize=Authorize.UPSTREAM)})
    logins = (await answer_logins(settings, lambda: policy)({}))["files"]
    assert "hidden" not in json.dumps(logins)
    opened, protected, useless = (each for each in diagnose(replace(WELL, logins=logins)) if each.check == "login")
    assert [opened.level, protected.level, useless.level] == [Level.HINT, Level.OK, Level.WARNING]
    assert opened.what.endswith("may pull from corp.test/team, docker.io.")
    assert "vault.test" in protected.what
    assert "cache_auth_file" in useless.what
