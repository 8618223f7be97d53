"""A real agent on loopback whose proxy is `AllHosts`, and a client that pulls through it."""

import http.client
import re
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from tests.integration.security.all_hosts import image
from tests.integration.security.markers import Marker, encoded_login
from tests.support.ports import free_ports

HANG_S = 120
CHECKOUT = Path(__file__).parents[3]
HTTP_PORTS = ("client_port", "peer_port", "metrics_port", "page_port", "job_mirror_port", "job_push_port")
PORTS = (*HTTP_PORTS, "publish_port", "router_port")
PATHS = ("layout_dir", "spool_dir", "push_dir", "epoch_file", "registries_dir", "registries_conf", "containerd_socket")
SERVE = f"""
from mirror.app import lifecycle
from mirror.cli import main
from mirror.p2p.discovery import known_members

lifecycle.RULES_WAIT_S_MAX = lifecycle.KEYS_WAIT_S_MAX = {HANG_S}  # so the machine's load decides nothing
known_members.UPDATE_INTERVAL_S = 0.2
main()
"""


class ProxiedAgent:
    """Runs within a `with` block, and writes only below `directory`."""

    def __init__(self, hosts, directory, **settings):
        directory.mkdir()
        self.hosts, self.directory = hosts, directory
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        self.seed = f"127.0.0.1:{self.ports['router_port']}"
        hosts.ca.cert_pem.write_to_path(directory / "ca")
        proxy = f"http://user:{Marker('proxy_password', 'proxy')}@127.0.0.1:{hosts.server_port}"
        settings = {
            "name": directory.name,
            "store": "oci-layout",
            "log_level": "debug",
            "grace_s": 1,
            "prefetch_disk_percent_max": 100,
            "disk_free_min": 0,
            **{name: directory / name for name in PATHS},
            **self.ports,
            **settings,
        }
        self._environment = {
            "HTTPS_PROXY": proxy,
            "HTTP_PROXY": proxy,
            "SSL_CERT_FILE": str(directory / "ca"),
            **{f"SKVALLER_{name.upper()}": str(value) for name, value in settings.items()},
        }

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        log, deadline = self.directory / "log", time.monotonic() + HANG_S
        with log.open("ab") as output:
            self._process = self._python("-c", SERVE, "serve", output=output)
        while self.get("/readyz")[0] != 200:
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                raise AssertionError(log.read_text())
            time.sleep(0.01)

    def stop(self):
        self._process.terminate()
        self._process.wait()

    def run(self, *arguments):
        """Run a command, and return all that it prints."""
        return self._python("-m", "mirror", *arguments, output=subprocess.PIPE).communicate()[0].decode()

    def get(self, target, authorization="", port="client_port", method="GET"):
        """Return the status, or 0 without a response, and the headers and body as one text."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports[port], timeout=HANG_S)) as connection:
            try:
                connection.request(method, target, headers={"Authorization": authorization} if authorization else {})
                response = connection.getresponse()
                return response.status, f"{response.headers}{response.read().decode('latin-1')}"
            except OSError, http.client.HTTPException:
                return 0, ""

    def pull(self, registry, repository, password="", port="client_port"):
        """Pull an image, record the responses, and return whether it worked."""
        authorization = ""
        for path in image(registry, repository):
            target = f"/v2/{repository}/{path}?ns={registry}"
            status, response = self.get(target, authorization, port)
            if status == 401:
                self.hosts.record("a client", response)
                authorization = self._log_in(response, registry, password)
                status, response = self.get(target, authorization, port)
            self.hosts.record("a client", response)
            if status != 200:
                return False
        return True

    def resolve(self, registry, repository, password):
        """Look up the tag as containerd does, and return the Authorization header that has worked."""
        target = f"/v2/{repository}/manifests/v1?ns={registry}"
        authorization = self._log_in(self.get(target, method="HEAD")[1], registry, password)
        assert self.get(target, authorization, method="HEAD")[0] == 200
        return authorization

    def _log_in(self, response, registry, password):
        """Answer a challenge. The password is used only if the registry itself asks."""
        challenge = dict(re.findall(r'(\w+)="(.*?)"', response))
        is_registry = challenge.get("service", registry) == registry
        login = f"Basic {encoded_login(password)}" if password and is_registry else ""
        realm = urlsplit(challenge.pop("realm", ""))
        if not realm.scheme:
            return login
        target = f"{realm.path}?{urlencode(challenge)}"
        if realm.hostname == "127.0.0.1":  # the agent relays the request
            body = self.get(target, login)[1]
        else:
            body = self.hosts.respond(realm.hostname, target, login)[2].decode()
        return "Bearer " + "".join(re.findall(r'"token": ?"(.*?)"', body))

    def _python(self, *arguments, output):
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        return subprocess.Popen([sys.executable, *arguments], cwd=CHECKOUT, env=self._environment, **streams)
