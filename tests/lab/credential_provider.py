"""A stand-in for the kubelet's credential provider, for agents and for real kubelets. It contacts nothing."""

import json
from pathlib import Path

API_VERSION = "credentialprovider.kubelet.k8s.io/v1"
SCRIPT = """#!/bin/sh
read -r request
case $request in *'"CredentialProviderRequest"'*) ;; *) exit 2 ;; esac
. "${0%/*}/behaviour"
read -r response < "${0%/*}/response"
printf '%s\\n' "$response"
"""


class CredentialProvider:
    """A program in `directory` that returns `logins`: a user name and a password for each pattern of registries.

    Its state is in files beside it, so it also works in a container that mounts the directory read-only.
    """

    def __init__(self, directory: Path, logins: dict[str, tuple[str, str]], name: str = "stand-in-provider") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.path, self._patterns = directory / name, list(logins)
        self.path.write_text(SCRIPT)
        self.path.chmod(0o755)
        auth = {pattern: {"username": user, "password": password} for pattern, (user, password) in logins.items()}
        response = {"apiVersion": API_VERSION, "kind": "CredentialProviderResponse", "auth": auth}
        response |= {"cacheKeyType": "Registry", "cacheDuration": "0s"}
        (directory / "response").write_text(json.dumps(response) + "\n")
        self.work()

    def run_first(self, commands: str) -> None:
        """From now on, run these shell commands before answering."""
        self.path.with_name("behaviour").write_text(commands + "\n")

    def work(self) -> None:
        self.run_first(":")

    def fail(self) -> None:
        self.run_first("echo 'the identity service is down' >&2; exit 1")

    def hang(self) -> None:
        self.run_first("sleep 600")

    def kubelet_config(self) -> dict:
        """The content of the file for the kubelet's `--image-credential-provider-config`."""
        provider = {"name": self.path.name, "apiVersion": API_VERSION, "matchImages": self._patterns}
        providers = [provider | {"defaultCacheDuration": "0s"}]
        return {"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": providers}
