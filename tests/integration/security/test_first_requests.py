"""An agent knows its peers' rules and tags from its first response on, although their keys arrive late."""

import asyncio

from tests.integration.agents import ROUTER_PORT, Agent
from tests.integration.security.late_keys import LATE_KEYS
from tests.integration.security.protected import RULE, flags, start
from tests.integration.security.requests import ask
from tests.lab import Lab, Login


async def test_the_first_requests_get_no_protected_layer_but_a_tag_whose_registry_is_down(lab: Lab) -> None:
    private = await lab.add_registry("private.test", Login("alice", "horse", scheme="basic"))
    public = await lab.add_registry()
    secret, image = await private.publish("team/app:v1", [1000, 2000]), await public.publish("app:v1", [1000])
    stored, at_peer = (f"team/app/blobs/{digest}" for digest in secret.layers())
    places = [f"{each.name}={each.url}" for each in (private, public)]
    [old], [new] = await lab.add_nodes(1), await lab.add_machines(1)
    await (await start(old, flags(old, "containerd", RULE, places))).configure_containerd()
    await old.pull(secret.name, via="cri", auth=("alice", "horse"))
    await old.pull(image.name)
    alone = await start(new, flags(new, "oci-layout", "", places))
    assert (await ask(new, stored, private.name, "--user", "alice:horse"))[0] == 200
    await alone.process.stop()
    await public.stop()

    await Agent(new, f"{old.address}:{ROUTER_PORT}", (), flags(new, "oci-layout", "", places), within=LATE_KEYS).start()
    answers = await asyncio.gather(
        *(ask(new, path, private.name, method) for path in (stored, at_peer) for method in ("--get", "--head")),
        ask(new, "app/manifests/v1", public.name, "--head"),
    )
    assert [status for status, _ in answers] == [401, 401, 401, 401, 200]
