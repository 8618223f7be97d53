"""The push API of whole agents: who may push, what is refused, and what a refusal leaves behind."""

import asyncio
import base64
import json
import logging
import random
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from gossip import ClusterSecret
from mirror.commands.explain import explanation_lines
from mirror.config.settings.settings import load
from mirror.core.http_server import request_limits
from mirror.core.oci import Digest
from mirror.core.options import SettingsError
from mirror.push import api, blobs, fetcher, names, service, upload
from mirror.push.token import ANONYMOUS, PushTokens
from tests.unit.push.agents import APP, agents, descriptor, index, manifest
from tests.waiting import until

LAYER = random.Random(1).randbytes(300_000)
PRIVATE = b"a layer of a private image"


@pytest.fixture
async def agent(tmp_path):
    async with agents(tmp_path) as (only,):
        yield only


@pytest.fixture
async def registry():
    """A registry that serves PRIVATE to every client, and remembers the requests."""

    async def answer(request):
        server.requests.append(request)
        return (
            web.Response(body=PRIVATE) if request.path.endswith(str(Digest.of(PRIVATE))) else web.Response(status=404)
        )

    application = web.Application()
    application.router.add_get("/{path:.*}", answer)
    async with TestServer(application) as server:
        server.requests, server.location = [], f"http://127.0.0.1:{server.port}"
        yield server


def basic(password):
    return {"Authorization": "Basic " + base64.b64encode(f"anyone:{password}".encode()).decode()}


@pytest.mark.slow
async def test_an_agent_without_push_loads_none_of_it():
    script = "import sys, mirror.app; print([name for name in sys.modules if name.startswith('mirror.push')])"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "[]\n"


def test_push_needs_a_secret():
    with pytest.raises(SettingsError, match="push needs a secret_file"):
        load({"push": "true"}, {}, None)


def test_tokens_of_both_secrets_work_during_a_rotation_and_no_token_is_a_secret():
    old, new = b"o" * 32, b"n" * 32
    tokens, before = PushTokens(ClusterSecret(new, old)), PushTokens(ClusterSecret(old))
    assert tokens.accepts(before.current)
    assert not before.accepts(tokens.current)
    assert ClusterSecret(tokens.current.encode()).curve_keys() != ClusterSecret(new).curve_keys()


async def test_a_push_from_loopback_still_needs_the_token(agent):
    assert (await agent.push("v1", LAYER)).status == 201
    for token in ("", ANONYMOUS, agent.token[:-1], "é"):
        for method, path in (("POST", "blobs/uploads/"), ("PUT", "manifests/v2"), ("DELETE", "manifests/v1")):
            answer = await agent.send(method, f"{APP}/{path}", token=token)
            assert answer.status == 401
            assert "skvaller token" in answer.error
    assert list(await agent.images()) == ["skvaller.internal/app:v1"]
    assert agent.metric("pushes_total", result="denied") == 6
    assert (await agent.send("POST", f"{APP}/blobs/uploads/", headers={"Host": "example.test"})).status == 403


async def test_a_login_is_checked_and_a_client_without_one_still_pulls(agent):
    challenge = (await agent.send("GET", "/v2/", token="")).headers["WWW-Authenticate"]
    assert challenge == f'Bearer realm="{agent.url}/-/token",service="skvaller"'
    assert (await agent.send("GET", "/-/token", headers=basic("wrong"))).status == 401
    assert json.loads((await agent.send("GET", "/-/token", headers=basic(agent.token))).body)["token"] == agent.token
    other_login = await agent.send("GET", "/-/token?scope=repository:library/app:pull", headers=basic("for Docker Hub"))
    assert json.loads(other_login.body)["token"] == ANONYMOUS
    anonymous = json.loads((await agent.send("GET", "/-/token", token="")).body)["token"]
    await agent.push("v1", LAYER)
    for path in ("/v2/", f"{APP}/manifests/v1", "/v2/app/manifests/v1?ns=skvaller.internal"):
        assert (await agent.send("GET", path, token=anonymous)).status == 200


@pytest.mark.slow
async def test_the_token_and_pushed_names_never_reach_a_registry(tmp_path, registry):
    places = " ".join(f"{name}={registry.location}" for name in ("real.test", "skvaller.internal", "vendor.test"))
    async with agents(tmp_path, registries=places, push_registries="vendor.*") as (agent,):
        for name in ("skvaller.internal", "vendor.test"):
            assert (await agent.push("v1", LAYER, repository=f"/v2/{name}/app")).status == 201
            for path in ("manifests/v2", f"blobs/{Digest.of(PRIVATE)}"):
                assert (await agent.send("GET", f"/v2/{name}/app/{path}")).status == 404
            assert json.loads((await agent.send("GET", f"/v2/{name}/app/tags/list")).body)["tags"] == ["v1"]
            explained = await agent.send("GET", f"/-/api/explain?image={name}/app:v1")
            for text in (str(Digest.of(LAYER)), "the newest push", "nodes that hold the pushed image"):
                assert text in explained.body.decode()
            assert "upstream" not in "".join(explanation_lines(json.loads(explained.body)))
        assert registry.requests == []
        assert "push_registries" in (await agent.push("v1", LAYER, repository="/v2/real.test/app")).error
        assert (await agent.send("GET", f"/v2/real.test/app/blobs/{Digest.of(PRIVATE)}")).body == PRIVATE
        assert {each.headers.get("Authorization") for each in registry.requests} == {None}


@pytest.mark.slow
async def test_a_push_cannot_claim_a_private_blob(tmp_path, registry):
    async with agents(tmp_path, registries=f"private.test={registry.location}") as (agent,):
        digest = Digest.of(PRIVATE)
        assert (await agent.send("GET", f"/v2/private.test/app/blobs/{digest}")).body == PRIVATE
        await until((agent.settings.layout_dir / "blobs" / "sha256" / digest.hex).exists)
        assert (await agent.send("HEAD", f"{APP}/blobs/{digest}")).status == 404
        assert (await agent.send("POST", f"{APP}/blobs/uploads/?mount={digest}&from=private.test/app")).status == 202
        await agent.upload(b"{}")
        listing, foreign = manifest(PRIVATE), manifest(layers=[descriptor(PRIVATE, urls=["https://example.test"])])
        for each in (listing, foreign):  # as a blob, a manifest is not checked, so it is not served as a manifest
            await agent.upload(each)
            assert (await agent.send("GET", f"{APP}/manifests/{Digest.of(each)}")).status == 404
        for each in (index(listing), listing):
            assert "MANIFEST_BLOB_UNKNOWN" in (await agent.send("PUT", f"{APP}/manifests/v1", each)).error
        hidden = manifest(Layers=[descriptor(PRIVATE)])
        assert "wrong case" in (await agent.send("PUT", f"{APP}/manifests/v1", hidden)).error
        assert await agent.images() == {}
        assert (await agent.send("PUT", f"{APP}/manifests/v1", foreign)).status == 201
        for method in "HEAD", "GET":
            assert (await agent.send(method, f"{APP}/blobs/{digest}")).status == 404


@pytest.mark.slow
async def test_every_node_serves_a_push_also_when_all_registries_are_protected_or_mirroring_is_off(tmp_path, caplog):
    caplog.set_level(logging.INFO, "mirror.push")
    rules = tmp_path / "rules.toml"
    rules.write_text('mirroring = false\n[registries."*"]\nauthorize = "upstream"\n')
    async with agents(tmp_path, 4, file=rules) as cluster:
        assert (await cluster[0].push("v1", LAYER)).status == 201
        assert "127.0.0.1" in caplog.text.partition(" pushed skvaller.internal/app:v1")[0].splitlines()[-1]

        async def has_three_copies():
            views = [(await each.images()).get("skvaller.internal/app:v1") for each in cluster]
            return all(view and len(view["holders"]) == 3 for view in views)

        await until(has_three_copies)
        for each in cluster:
            assert (await each.send("GET", f"{APP}/manifests/v1", token="")).body == manifest(LAYER)
            assert (await each.send("GET", f"{APP}/blobs/{Digest.of(LAYER)}", token="")).body == LAYER
            assert (each.metric("pushed_images"), each.metric("pushed_images_under_replicated")) == (1, 0)

        # A damaged copy is noticed when it is read, and repaired.
        file = next(file for file in cluster[0].files("blobs") if file.name == Digest.of(LAYER).hex)
        file.write_bytes(LAYER[:10])
        assert (await cluster[0].send("GET", f"{APP}/blobs/{Digest.of(LAYER)}")).body == LAYER
        await until(
            lambda: sum(any(f.stat().st_size == len(LAYER) for f in each.files("blobs")) for each in cluster) >= 3
        )

        assert (await cluster[3].send("DELETE", f"{APP}/manifests/v1")).status == 202
        await until(lambda: not any(each.metric("pushed_images") for each in cluster))
        assert {(await each.send("GET", f"{APP}/manifests/v1")).status for each in cluster} == {404}


@pytest.mark.slow
async def test_a_cluster_of_one_says_so_and_keeps_images_and_removals_over_a_restart(tmp_path):
    async with agents(tmp_path) as (agent,):
        assert "only copy" in (await agent.push("kept", LAYER)).headers["Warning"]
        await agent.push("removed", b"other")
        await agent.send("DELETE", f"{APP}/manifests/removed")
        (agent.settings.push_dir / "uploads" / "left").write_bytes(b"by a crash")
        (agent.settings.push_dir / "records" / "foreign").write_bytes(b"[]")
    async with agents(tmp_path) as (agent,):
        assert list(await agent.images()) == ["skvaller.internal/app:kept"]
        assert (await agent.send("GET", f"{APP}/manifests/{Digest.of(manifest(LAYER))}")).status == 200
        assert agent.metric("pushed_bytes") == len(LAYER) + 2 + len(manifest(LAYER))
        assert agent.files("uploads") == []


async def test_the_manifests_of_an_index_go_with_it(agent):
    children = [manifest(b"amd64"), manifest(b"arm64")]
    for layer, child in zip((b"amd64", b"arm64"), children, strict=True):
        await agent.push(str(Digest.of(child)), layer)
    assert (await agent.send("PUT", f"{APP}/manifests/v1", index(*children))).status == 201
    assert list(await agent.images()) == ["skvaller.internal/app:v1"]
    for path in (f"manifests/{Digest.of(children[0])}", f"blobs/{Digest.of(b'amd64')}"):
        assert (await agent.send("DELETE", f"{APP}/{path}")).status == 405
        assert (await agent.send("GET", f"{APP}/{path}")).status == 200
    await agent.send("DELETE", f"{APP}/manifests/v1")
    assert agent.files("blobs") == []


@pytest.mark.slow
async def test_a_full_node_refuses_and_drops_no_image_but_frees_replaced_layers(tmp_path):
    async with agents(tmp_path, push_bytes_max=700_000) as (agent,):
        for number in range(3):
            assert (await agent.push("v1", LAYER + bytes(number))).status == 201
        assert (await agent.push("v2", LAYER + b"other")).status == 201
        refusal = await agent.send("POST", f"{APP}/blobs/uploads/?size={len(LAYER)}")
        assert (refusal.status, "push_bytes_max" in refusal.error) == (413, True)

        def send_all_before_reading(location):
            with closing(HTTPConnection("127.0.0.1", agent.settings.client_port, timeout=60)) as connection:
                connection.request("PATCH", location, iter([LAYER] * 100), {"Authorization": f"Bearer {agent.token}"})
                return connection.getresponse().read()

        location = (await agent.send("POST", f"{APP}/blobs/uploads/")).headers["Location"]
        assert b"push_bytes_max" in await asyncio.to_thread(send_all_before_reading, location)
        assert len(await agent.images()) == 2
        assert agent.metric("pushes_total", result="full") == 2
        await agent.send("DELETE", f"{APP}/manifests/v2")
        assert (await agent.push("v3", LAYER + b"third")).status == 201


async def test_a_node_with_too_many_blobs_frees_replaced_ones(agent, monkeypatch):
    monkeypatch.setattr(blobs, "BLOBS_MAX", 6)
    for number in range(4):
        assert (await agent.push("v1", bytes(number + 1))).status == 201


async def test_an_alias_of_a_registry_that_takes_no_pushes_is_refused(tmp_path, registry):
    async with agents(tmp_path, registries=f"docker.io={registry.location}", push_registries="*.docker.io") as (agent,):
        assert (await agent.push("v1", LAYER, repository="/v2/index.docker.io/library/app")).status == 403


@pytest.mark.slow
@pytest.mark.parametrize("value", ["\ud800", 2**64], ids=["surrogate", "number"])
async def test_one_referrer_cannot_break_the_list_of_its_subject(agent, value):
    await agent.push("v1", LAYER)
    subject = descriptor(manifest(LAYER))
    answer = await agent.send("PUT", f"{APP}/manifests/bad", manifest(subject=subject, annotations={"a": value}))
    await agent.send("PUT", f"{APP}/manifests/good", manifest(subject=subject, annotations={"a": "é"}))
    listing = await agent.send("GET", f"{APP}/referrers/{subject['digest']}")
    assert listing.status == 200
    assert [each["annotations"] for each in json.loads(listing.body)["manifests"]] == [{"a": "é"}]
    assert answer.error.startswith("MANIFEST_INVALID")


@pytest.mark.slow
async def test_an_upload_may_be_larger_and_slower_than_other_requests(agent, monkeypatch):
    monkeypatch.setattr(upload, "WRITE_BYTES", 1000)
    connections, set_deadline = [], request_limits.LimitedProtocol._set_deadline

    def remember(connection):
        connections.append(connection)
        set_deadline(connection)

    monkeypatch.setattr(request_limits.LimitedProtocol, "_set_deadline", remember)

    async def slowly():
        yield LAYER
        await until(lambda: agent.files("uploads"))  # the head has arrived, so only the body meets the short limit
        monkeypatch.setattr(request_limits, "REQUEST_S_MAX", 0.05)
        connections[-1]._clear_deadline()
        connections[-1]._set_deadline()
        for _ in range(9):
            yield LAYER
            await asyncio.sleep(0.1)

    assert (await agent.send("POST", f"{APP}/blobs/uploads/?digest={Digest.of(LAYER * 10)}", slowly())).status == 201


@pytest.mark.slow
@pytest.mark.parametrize("end", ["wrong digest", "cut", "silent", "abandoned", "no manifest"])
async def test_a_broken_upload_leaves_nothing(tmp_path, monkeypatch, end):
    monkeypatch.setattr(upload, "WRITE_BYTES", 1000)
    monkeypatch.setattr(service, "UPLOADS_CHECK_S", 0.05)
    if end == "silent":
        monkeypatch.setattr(api, "SILENCE_S_MAX", 0.5)
    async with agents(tmp_path) as (agent,):
        location = (await agent.send("POST", f"{APP}/blobs/uploads/")).headers["Location"]
        if end == "wrong digest":
            assert "DIGEST_INVALID" in (await agent.send("PUT", f"{location}?digest={Digest.of(b'')}", LAYER)).error
        elif end == "abandoned":
            assert (await agent.send("PATCH", location, LAYER)).headers["Range"] == f"0-{len(LAYER) - 1}"
            monkeypatch.setattr(api, "ABANDONED_S", 0.5)
        elif end == "no manifest":
            monkeypatch.setattr(blobs, "UPLOADED_S", 0)
            assert (await agent.send("PUT", f"{location}?digest={Digest.of(LAYER)}", LAYER)).status == 201
            await agent.send("DELETE", f"{APP}/blobs/{Digest.of(b'')}")  # any change sweeps
        else:
            reader, writer = await asyncio.open_connection("127.0.0.1", agent.settings.client_port)
            head = f"PATCH {location} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {agent.token}\r\n"
            writer.write(f"{head}Content-Length: 9999999\r\n\r\n".encode() + LAYER[:2000])
            if end == "silent":
                assert b" 408 " in await reader.readline()
            else:
                await until(lambda: agent.files("uploads"))
            writer.close()
            await writer.wait_closed()
        await until(lambda: not (agent.files("uploads") or agent.files("blobs") or agent.metric("pushed_bytes")))
        assert (await agent.send("GET", location)).status == 404


@pytest.mark.slow
async def test_bad_requests_get_the_error_of_the_specification(agent):
    await agent.push("v1", LAYER)
    wrong_size = manifest(layers=[descriptor(LAYER) | {"size": 1}])
    for method, path, body, code in [
        ("PUT", f"{APP}/manifests/v1", b"\xff", "MANIFEST_INVALID"),
        ("PUT", f"{APP}/manifests/v1", b"[" * 100_000, "MANIFEST_INVALID"),
        ("PUT", f"{APP}/manifests/v1", b" " * (4 * 2**20 + 1), "MANIFEST_INVALID"),
        ("PUT", f"{APP}/manifests/v1", manifest(LAYER, padding=[{}] * 900_000), "MANIFEST_INVALID"),
        ("PUT", f"{APP}/manifests/v1", wrong_size, "MANIFEST_INVALID"),
        ("PUT", f"{APP}/manifests/v1", manifest(b"not pushed"), "MANIFEST_BLOB_UNKNOWN"),
        ("PUT", f"{APP}/manifests/{Digest.of(b'')}", manifest(LAYER), "DIGEST_INVALID"),
        ("PUT", f"{APP}/manifests/.v1", manifest(LAYER), "NAME_INVALID"),
        ("PUT", f"{APP}{'p' * 250}/manifests/{'t' * 100}", manifest(LAYER), "NAME_INVALID"),
        ("POST", "/v2/skvaller.internal/App/blobs/uploads/", None, "NAME_INVALID"),
        ("POST", "/v2/app/blobs/uploads/", None, "DENIED"),
        ("POST", f"{APP}/blobs/uploads/?digest=md5:0", b"", "DIGEST_INVALID"),
        ("PATCH", f"{APP}/blobs/uploads/unknown", b"", "BLOB_UPLOAD_UNKNOWN"),
        ("POST", f"{APP}/manifests/v1", None, "UNSUPPORTED"),
        ("DELETE", f"{APP}/manifests/v2", None, "MANIFEST_UNKNOWN"),
    ]:
        assert (await agent.send(method, path, body)).error.startswith(code), path
    assert (await agent.send("GET", f"{APP}/manifests/v1")).body == manifest(LAYER)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "limit", "value", "advice"),
    [
        (names, "IMAGES_MAX", 1, "1 pushed images, which is the limit"),
        (blobs, "BLOBS_MAX", 3, "3 pushed blobs, which is the limit"),
        (fetcher, "OBJECTS_MAX", 2, "more than 2 manifests and blobs"),
        (api, "UPLOADS_MAX", 0, "unfinished uploads"),
    ],
    ids=["images", "blobs", "objects", "uploads"],
)
async def test_a_limit_is_named_and_an_image_can_still_be_removed(agent, monkeypatch, module, limit, value, advice):
    await agent.push("v1", LAYER)
    monkeypatch.setattr(module, limit, value)
    assert advice in (await agent.push("v2", b"other")).error
    assert list(await agent.images()) == ["skvaller.internal/app:v1"]
    assert (await agent.send("DELETE", f"{APP}/manifests/v1")).status == 202
