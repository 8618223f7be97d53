"""Credentials from a Docker config.json."""

import base64
import json
import logging

import pytest

from mirror.core.oci import Repository
from mirror.prefetch.credentials import Login, find_login

APP = Repository("registry.test:5000", "team/app")


def auth(name, password="secret"):
    return {"auth": base64.b64encode(f"{name}:{password}".encode()).decode()}


def written(tmp_path, auths):
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": auths}))
    return file


@pytest.mark.parametrize(
    ("key", "repository"),
    [
        ("registry.test:5000", APP),
        ("https://registry.test:5000", APP),
        ("https://registry.test:5000/v2/", APP),
        ("registry.test:5000/team", APP),
        ("*.test:5000", APP),
        ("https://index.docker.io/v1/", Repository("docker.io", "library/nginx")),
        ("docker.io", Repository("docker.io", "library/nginx")),
    ],
)
def test_keys_are_read_as_docker_and_kubernetes_write_them(tmp_path, key, repository):
    assert find_login(written(tmp_path, {key: auth("ann")}), repository) == Login("ann", "secret")


@pytest.mark.parametrize(
    "key", ["registry.test", "registry.test:5000/tea", "other.test", "*", "*:5000", "registry.*", "registry.test:*"]
)
def test_credentials_do_not_match_another_registry_port_or_path(tmp_path, key):
    assert find_login(written(tmp_path, {key: auth("ann")}), APP) is None


def test_the_most_specific_key_takes_precedence(tmp_path):
    keys = {"registry*.test:5000": auth("all"), "registry.test:5000/team": auth("team"), APP.registry: auth("some")}
    assert find_login(written(tmp_path, keys), APP).username == "team"
    assert find_login(written(tmp_path, keys), Repository(APP.registry, "other")).username == "some"


@pytest.mark.parametrize(("key", "registry"), [("*.corp.example", "a.b.corp.example"), ("corp.*", "corp.evil.test")])
def test_a_star_does_not_match_a_dot(tmp_path, key, registry):
    assert find_login(written(tmp_path, {key: auth("ann")}), Repository(registry, "app")) is None


@pytest.mark.parametrize("password", ["a", "ab", "abc"])
def test_base64_padding_is_optional(tmp_path, password):
    padded = auth("ann", password)["auth"]
    for text in (padded, padded.rstrip("=")):
        assert find_login(written(tmp_path, {APP.registry: {"auth": text}}), APP) == Login("ann", password)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_saved_on_windows_is_read(tmp_path, encoding):
    file = written(tmp_path, {APP.registry: auth("ann")})
    file.write_bytes(f"{file.read_text()}\r\n".encode(encoding))
    assert find_login(file, APP) == Login("ann", "secret")


@pytest.mark.parametrize(
    ("document", "cause"),
    [
        ({"auths": {APP.registry: {}}, "credsStore": "desktop"}, "credential helper"),
        ({"credHelpers": {APP.registry: "ecr-login"}}, "credential helper"),
        ({"auths": {APP.registry: {"identitytoken": "hunter2"}}}, "no user name and password"),
    ],
)
def test_an_entry_without_a_password_is_logged_with_what_to_write(tmp_path, caplog, document, cause):
    file = tmp_path / "config.json"
    file.write_text(json.dumps(document))
    assert find_login(file, Repository("other.test", "app")) is None
    assert not caplog.text
    assert find_login(file, APP) is None
    assert cause in caplog.text
    assert f'"{APP.registry}": {{"username"' in caplog.text
    assert "hunter2" not in caplog.text


def test_the_username_and_password_fields_are_used_unchanged(tmp_path):
    entry = {"username": "ann", "password": "a:b"}
    assert find_login(written(tmp_path, {APP.registry: entry}), APP) == Login("ann", "a:b")


@pytest.mark.parametrize("text", ["", "{", '{"auths": 1}', '{"auths": {"registry.test:5000": {"auth": "=hunter2="}}}'])
def test_an_invalid_or_missing_file_yields_no_login_and_logs_no_password(tmp_path, text, caplog):
    file = tmp_path / "config.json"
    file.write_text(text)
    with caplog.at_level(logging.DEBUG):
        assert find_login(file, APP) is None
        assert find_login(tmp_path / "missing", APP) is None
    assert "missing" in caplog.text
    assert "hunter2" not in caplog.text


def test_a_trailing_comma_is_logged_with_the_parsers_cause(tmp_path, caplog):
    file = tmp_path / "config.json"
    file.write_text('{"auths": {\n"registry.test:5000": {"username": "ann", "password": "hunter2",}}}')
    assert find_login(file, APP) is None
    assert f"{file} is not valid JSON: Illegal trailing comma before end of object: line 2" in caplog.text
    assert "hunter2" not in caplog.text


def test_a_login_hides_its_credentials_in_str_and_repr():
    login = Login("ann", "hunter2")
    assert "hunter2" not in f"{login} {login!r} {[login]}"
    assert "ann" not in str(login)
