"""The cluster secret when the chart is upgraded: helm looks the old one up in the Kubernetes API."""

import base64
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any, Final

import pytest

from tests.k8s.tools import render
from tests.lab.requirements import require_module

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

yaml: Any = require_module("yaml")

RESOURCES: Final = {
    "v1": ("Secret", "Service", "ServiceAccount", "ConfigMap", "ResourceQuota"),
    "apps/v1": ("DaemonSet",),
    "batch/v1": ("Job",),
    "rbac.authorization.k8s.io/v1": ("Role", "RoleBinding"),
}
"""The kinds that the chart makes, by their API's version."""

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


def pages(secret: Mapping[str, Any]) -> dict[str, Any]:
    """The API server's responses at the paths that helm requests, in a cluster that has only one Secret."""
    groups = []
    for api in RESOURCES.keys() - {"v1"}:
        version = {"groupVersion": api, "version": "v1"}
        groups.append({"name": api.partition("/")[0], "versions": [version], "preferredVersion": version})
    found: dict[str, Any] = {
        "/version": {"major": "1", "minor": "35", "gitVersion": "v1.35.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
        "/api/v1/namespaces/skvaller/secrets/skvaller": secret,
    }
    for api, kinds in RESOURCES.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
        listing = {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api, "resources": resources}
        found["/api/v1" if api == "v1" else f"/apis/{api}"] = listing
    return found


@contextmanager
def api_server(answers: Mapping[str, Any]) -> Iterator[str]:
    """Serve the responses as JSON, and 404 for other paths. Yields the URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            self.send_response(200 if path in answers else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            missing = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
            self.wfile.write(json.dumps(answers.get(path, missing)).encode())

        def log_message(self, *_: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


LINES: Final = b"the new line\nthe old line\n"


def upgraded(secret: bytes, handover: str = "", status: str = "") -> dict[str, Any]:
    """The Secret that an upgrade renders. `handover` is the live one's annotation, `status` that revision's."""
    annotations = {"meta.helm.sh/release-name": "skvaller", "meta.helm.sh/release-namespace": "skvaller"}
    annotations |= {"skvaller/handover": handover} if handover else {}
    labels = {"app.kubernetes.io/managed-by": "Helm"}
    metadata = {"name": "skvaller", "namespace": "skvaller", "annotations": annotations, "labels": labels}
    data = {"secret": base64.b64encode(secret).decode()}
    answers = pages({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
    record = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "record", "labels": {"status": status}}}
    answers[f"/api/v1/namespaces/skvaller/secrets/sh.helm.release.v1.skvaller.v{handover}"] = record
    with api_server(answers) as url:
        flags = ("--is-upgrade", "--dry-run=server", "--disable-openapi-validation", "--kube-apiserver", url)
        rendered = render.__wrapped__(*flags)
    [found] = [part for part in yaml.safe_load_all(rendered) if part["kind"] == "Secret"]
    return found


@pytest.mark.parametrize(("handover", "status"), [("done", ""), ("3", "deployed")])
def test_an_upgrade_does_not_copy_the_secret_into_the_release(handover: str, status: str) -> None:
    assert upgraded(LINES, handover, status).keys().isdisjoint({"data", "stringData"})


@pytest.mark.parametrize(("handover", "status"), [("", ""), ("3", "failed")])
def test_the_first_upgrade_from_a_release_that_contains_the_secret_hands_it_over(handover: str, status: str) -> None:
    secret = upgraded(LINES, handover, status)
    assert (secret["stringData"], secret.get("data")) == ({"secret": LINES.decode()}, None)
    assert secret["metadata"]["annotations"]["skvaller/handover"].isdecimal()


def test_a_binary_secret_is_kept_byte_for_byte() -> None:
    binary = bytes(range(200, 240))
    assert base64.b64decode(upgraded(binary)["data"]["secret"]) == binary
