"""Creating the cluster secret and the seed Lease, against a fake Kubernetes API."""

import asyncio
import base64
from typing import Any

from mirror.commands.secret import read_or_make
from mirror.p2p.discovery.kubernetes import ConflictError, KubernetesApi, MissingError
from mirror.p2p.discovery.lease import LeaseObject


class FakeApi(KubernetesApi):
    """Stores objects by path. A PUT needs the current resourceVersion, and creates a missing object."""

    def __init__(self, **objects: dict[str, Any]) -> None:
        self.namespace = "skvaller"
        self.objects = {path.replace("_", "/"): document for path, document in objects.items()}
        self.writes = 0

    async def call(self, method: str, path: str, document: Any = None, media_type: str = "application/json") -> Any:
        await asyncio.sleep(0)  # let concurrent callers interleave
        found = next((each for end, each in self.objects.items() if path.endswith(end)), None)
        if method == "GET":
            if found is None:
                raise MissingError(path)
            return found
        if found is not None and found["metadata"].get("resourceVersion") != document["metadata"]["resourceVersion"]:
            raise ConflictError(path)
        self.writes += 1
        version = {"resourceVersion": str(self.writes)}
        end = path.partition("/namespaces/skvaller/")[2]
        self.objects[end] = document | {"metadata": document["metadata"] | version}
        return self.objects[end]


async def test_agents_that_start_at_once_agree_on_one_secret() -> None:
    api = FakeApi(secrets_skvaller={"metadata": {"resourceVersion": "0"}})
    found = await asyncio.gather(*(read_or_make(api, "skvaller", "secret") for _ in range(20)))
    assert len(set(found)) == 1
    assert len(base64.b64decode(found[0])) == 32
    assert await read_or_make(api, "skvaller", "secret") == found[0]
    assert api.writes == 1


async def test_an_existing_secret_is_not_changed() -> None:
    data = {"key": base64.b64encode(b"new\nold\n").decode(), "other": "eA=="}
    api = FakeApi(secrets_skvaller={"metadata": {"resourceVersion": "0"}, "data": data})
    assert await read_or_make(api, "skvaller", "key") == b"new\nold\n"
    assert api.writes == 0


async def test_an_agent_creates_a_missing_lease() -> None:
    api = FakeApi()
    lease = LeaseObject(api, "skvaller")
    assert (await lease.read()).holder == ""
    assert (await lease.write("10.0.0.1:29993")).holder == "10.0.0.1:29993"
    assert (await LeaseObject(api, "skvaller").read()).holder == "10.0.0.1:29993"
