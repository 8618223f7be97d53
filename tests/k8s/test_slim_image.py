"""The slim image is small, and still has what an agent loads late and what scanners read."""

import ast
import bz2
import gzip
import lzma
import re
import ssl

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST
from mirror.p2p.discovery.kubernetes import ACCOUNT
from mirror.push.archives.compression import zstd
from tests.integration.agents import CLIENT_PORT, SECRET
from tests.k8s.cluster.build import coredns
from tests.k8s.image import build_image, built_image, export_image
from tests.k8s.tools import ROOT, require
from tests.lab.credential_provider import CredentialProvider
from tests.lab.hosted_registry import AGENT_GROUP, LOGIN, HostedRegistry
from tests.lab.process import CommandError, run
from tests.lab.registry import Login
from tests.support.workloads import cron_job
from tests.waiting import until

COMPRESSED_BYTES_MAX = 45_000_000
BUNDLE = "etc/ssl/certs/ca-certificates.crt"
GO_PROVIDER = """package main

import ("crypto/x509"; "io"; "net"; "os")

func main() {
    io.ReadAll(os.Stdin)
    if _, err := net.LookupHost("identity.test"); err != nil { os.Exit(3) }
    if cas, err := x509.SystemCertPool(); err != nil || len(cas.Subjects()) < 100 { os.Exit(4) }
    response, _ := os.ReadFile(os.Args[1])
    os.Stdout.Write(response)
}
"""

pytestmark = pytest.mark.timeout(2400)  # the first test builds the image, and maybe its base


class Container:
    """Runs the image's programs on a node. They see only the image's files, and the lab's directory."""

    def __init__(self, image, lab, node):
        self.root, self.node, self.environment = image.root, node, list(image.environment)
        self._shared = f"/dev /proc {lab.directory}"
        (self.root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")

    async def run(self, *command, user=0):
        return await self.node.run(*self._enter(user), *command)

    async def start(self, name, *command):
        process = self.node.process(name, [*self._enter(0), *command])
        await process.start()
        return process

    async def serve(self, *flags):
        (self.root / "secret").write_bytes(SECRET)
        self.environment.append("SKVALLER_SECRET_FILE=/secret")
        own = (f"--address={self.node.address}", f"--containerd-socket={self.node.socket}", "--store=containerd")
        process = await self.start("agent", "skvaller", "serve", *own, *flags)

        async def is_ready():
            assert process.running, process.log()
            return await self.get("readyz") is not None

        await until(is_ready)

    async def get(self, path):
        """Return a response from the agent's client port, or None if the request fails."""
        curl = ("curl", "--silent", "--fail", "--header", f"Accept: {OCI_INDEX}, {OCI_MANIFEST}")
        try:
            return await self.node.run(*curl, f"http://127.0.0.1:{CLIENT_PORT}/{path}")
        except CommandError:
            return None

    def _enter(self, user):
        mount = f'for each in {self._shared}; do mount --mkdir --rbind $each {self.root}$each; done; exec "$@"'
        chroot = ("chroot", f"--userspec={user}:{AGENT_GROUP}", self.root, "/usr/bin/env", "-i", *self.environment)
        return ("unshare", "--mount", "sh", "-ec", mount, "sh", *chroot)


@pytest.fixture
def image():
    with built_image() as image:
        yield image


@pytest.fixture
async def container(image, lab):
    [node] = await lab.add_nodes(1)
    yield Container(image, lab, node)
    await node.close()


@pytest.fixture
async def _dns(container, lab):
    """The container's name server, which resolves two names to the lab's gateway."""
    corefile = lab.directory / "Corefile"
    corefile.write_text(f".:53 {{\n bind 127.0.0.1\n hosts {{\n {lab.gateway} registry.test identity.test\n }}\n}}\n")
    server = container.node.process("coredns", [coredns(), "-conf", corefile])
    await server.start()
    await until(lambda: "CoreDNS-" in server.log())


def test_the_compressed_image_is_small(tmp_path):
    assert export_image(tmp_path, build_image(), compressed=True) <= COMPRESSED_BYTES_MAX


def test_each_package_has_its_record_and_its_licences(image):
    def licences_and_records(root):
        files = {str(path.relative_to(root)) for path in (root / "opt").rglob("*") if path.is_file()}
        return {file for file in files if re.search(r"\.dist-info/|LICEN[CS]E|COPYING|NOTICE", file)}

    with built_image(None) as full:
        assert licences_and_records(image.root) == licences_and_records(full.root) != set()
    packages = re.findall(r"(?m)^Package: (.*)", (image.root / "var/lib/dpkg/status").read_text())
    assert {"ca-certificates", "dash", "libc6", "libssl3t64", "libstdc++6", "tar"} <= set(packages)
    assert "apt" not in packages
    assert [each for each in packages if not (image.root / "usr/share/doc" / each / "copyright").is_file()] == []
    assert (image.root / "usr/share/common-licenses/GPL-3").is_file()
    assert list(image.root.glob("usr/local/lib/python3*/LICENSE.txt"))
    assert "ID=debian" in (image.root / "etc/os-release").read_text()


async def test_imports_inside_functions_work_and_every_extension_loads(container):
    trees = [ast.parse(file.read_text()) for each in ("gossip", "mirror") for file in (ROOT / each).rglob("*.py")]
    functions = [n for tree in trees for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)]
    lines = {ast.unparse(n) for each in functions for n in ast.walk(each) if isinstance(n, ast.Import | ast.ImportFrom)}
    lines |= {f"CDLL('/{file.relative_to(container.root)}')" for file in container.root.rglob("*.cpython-*.so")}
    assert len(lines) > 100
    await container.run("python3", "-c", "\n".join(["from ctypes import CDLL", *sorted(lines)]))


async def test_a_traceback_shows_our_source(container):
    with pytest.raises(CommandError, match=r'File "/opt/skvaller/.*/mirror/core/oci.*\n +raise '):
        await container.run("python3", "-c", "from mirror.core.oci import Digest; Digest.parse('')")


async def test_tar_copies_a_file_as_for_kubectl_cp(container):
    await container.run("sh", "-c", "tar -cf - /etc/passwd | tar -xmf - -C /tmp", user=65532)
    assert (container.root / "tmp/etc/passwd").read_text().startswith("root:")


@pytest.mark.parametrize("trusted_by", ["the image", "the node", "ca_file", "nothing"])
async def test_the_agent_verifies_a_registrys_certificate(container, lab, trusted_by):
    async with HostedRegistry.open(lab) as registry:
        published = await registry.publish("lib/app:v1")
        rule = f"--registries={registry.name}={registry.url}"
        if trusted_by == "the image":
            with (container.root / BUNDLE).open("a") as bundle:
                bundle.write(registry.ca_file.read_text())
        elif trusted_by == "the node":
            container.environment.append(f"SSL_CERT_DIR=/etc/ssl/certs:{registry.ca_file.parent}")
        elif trusted_by == "ca_file":
            rule += f",ca_file={registry.ca_file}"
        await container.serve(rule)
        await registry.connect(container.node)
        await container.node.containerd.restart()  # it now trusts the CA, and can pull without the agent
        await container.node.ready()
        configure(ConfigureOptions(container.node.certs_d))
        await container.node.pull(published.name)
    assert {each.from_agent for each in registry.blobs.requests} == {trusted_by != "nothing"}


async def test_the_public_cas_stay_trusted_if_another_file_replaces_their_bundle(image):
    bundle = image.root / BUNDLE
    assert bundle.read_text().count("BEGIN CERTIFICATE") > 100
    only_the_directory = ("-no-CAfile", "-no-CAstore", "-CApath", bundle.parent)
    assert "OK" in await run("openssl", "verify", "-no_check_time", *only_the_directory, bundle)


@pytest.mark.usefixtures("_dns")
@pytest.mark.parametrize("cgo", ["0", "1"], ids=["static", "dynamic"])
async def test_a_prefetch_logs_in_with_a_go_provider(container, lab, cgo):
    require(go="Go, https://go.dev/dl", gcc="apt-get install gcc libc6-dev")
    registry = await lab.add_registry(login=Login(*LOGIN))
    published = await registry.publish("team/app:v1", [1000])
    directory = CredentialProvider(lab.directory / "provider", {registry.name: LOGIN}).path.parent
    (directory / "main.go").write_text(GO_PROVIDER)
    # Before glibc 2.34, cgo needed these libraries.
    old = "-ldflags=-linkmode=external -extldflags '-Wl,--no-as-needed -l:libpthread.so.0 -l:libdl.so.2 -lresolv'"
    build = ("go", "build", *[old] * int(cgo), "-o", directory / "main", directory / "main.go")
    await run(*build, environment={"CGO_ENABLED": cgo}, timeout_s=600)
    await container.serve(
        f"--registries={registry.name}={registry.url}",
        f"--prefetch-provider={directory}/main {directory}/response",
        f"--prefetch-provider-images={registry.name}",
        "--prefetch-disk-percent-max=100",
    )
    await container.run("skvaller", "prefetch", "--wait", "--timeout=60s", published.name)
    assert container.node.content() == published.objects()


@pytest.mark.usefixtures("_dns")
async def test_the_agent_resolves_a_registrys_name(container, lab):
    registry = await lab.add_registry()
    published = await registry.publish("lib/app:v1", [1000])
    await container.serve(f"--registries={registry.name}={registry.url.replace(lab.gateway, registry.name)}")
    assert await container.get(f"v2/lib/app/manifests/{published.root.digest}?ns={registry.name}")


async def test_load_reads_each_archive_format(container, lab):
    registry = await lab.add_registry()
    await registry.publish("lib/app:v1", [1000])
    archives = [lab.directory / kind for kind in ("oci", "oci-archive", "docker-archive")]
    for each in archives:
        source = f"docker://{registry.address}/lib/app:v1"
        await run("skopeo", "copy", "--src-tls-verify=false", source, f"{each.name}:{each}")
    for module in (gzip, zstd, lzma, bz2):
        archives.append(lab.directory / module.__name__)
        archives[-1].write_bytes(module.compress(archives[2].read_bytes()))
    await container.serve("--push")
    for each in archives:
        loaded = await container.run("skvaller", "load", each, f"--name=app:{each.name}")
        assert f"skvaller.internal/app:{each.name}" in loaded


async def test_the_page_and_the_commands_show_the_agent(container):
    await container.serve()
    for file in (ROOT / "mirror/admin/page").iterdir():
        if file.is_file() and file.suffix != ".py":
            assert await container.get(f"-/{file.name.removesuffix('page.html')}") == file.read_text()
    assert "1 alive" in await container.run("skvaller", "status")
    top = await container.start("top", "env", "FORCE_COLOR=1", "TERM=xterm", "skvaller", "top")  # as on a terminal
    await until(lambda: top.log().count("1 alive") > 1)


async def test_the_workloads_job_runs_as_a_user_without_a_name(container, lab):
    """A stub stands in for the API server. The tests in tests/k8s/cluster run this image with a real one."""
    written = []

    async def api(request):
        if request.method == "PATCH":
            written.append(await request.text())
        items = [cron_job("nightly", "registry.test/nightly:1")] if request.path.endswith("/cronjobs") else []
        return web.json_response({"metadata": {"uid": "1"}, "items": items})

    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(lab.gateway).configure_cert(context)
    account = container.root / ACCOUNT.relative_to("/var")  # /var/run links to /run
    account.mkdir(parents=True)
    for name, content in {"ca.crt": authority.cert_pem.bytes(), "namespace": b"skvaller", "token": b"token"}.items():
        (account / name).write_bytes(content)
    server = RawTestServer(api, host=lab.gateway)
    await server.start_server(ssl=context)
    async with server:
        container.environment += [f"KUBERNETES_SERVICE_HOST={lab.gateway}", f"KUBERNETES_SERVICE_PORT={server.port}"]
        await container.run("skvaller", "workloads", "--once", "--name=list", user=65532)
    assert "registry.test/nightly:1" in "".join(written)
