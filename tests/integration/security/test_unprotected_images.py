"""The log and `doctor` warn when private images are shared without protection, and only then."""

from __future__ import annotations

import tomllib
from typing import TYPE_CHECKING

from tests.integration.diagnose.doctor import doctor
from tests.integration.security.protected import start
from tests.lab import Login
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

ALICE = ("alice", "correct horse")


async def test_only_registries_with_private_images_and_no_rule_are_reported(lab: Lab) -> None:
    logins = {
        "password.test": Login(*ALICE, scheme="basic"),
        "token.test": Login(*ALICE),
        "hiding.test": Login(*ALICE, public=True),
        "public.test": Login(*ALICE, public=True),
        "protected.test": Login(*ALICE, scheme="basic"),
        "accepted.test": Login(*ALICE, scheme="basic"),
    }
    registries = {name: await lab.add_registry(name, login) for name, login in logins.items()}
    [node] = await lab.add_nodes(1)
    settings = node.directory / "settings.toml"
    settings.write_text(
        'registries."protected.test".authorize = "upstream"\nregistries."accepted.test".authorize = "open"\n'
    )
    agent = await start(node, ["--config", settings, "--registries-dir", node.certs_d])
    await agent.configure_containerd()
    images = [await each.publish("team/app:v1", [1000]) for each in registries.values()]
    registries["hiding.test"].hide("team/app")
    for image in images:
        await node.pull(image.pinned if image.name.startswith("password.") else image.name, auth=ALICE)
    await until(lambda: "password.test/team/app is private" in agent.process.log())

    code, findings = await doctor(node)
    rules = [each["remedy"].partition("\n\n")[2] for each in findings["private"] if each["level"] == "warning"]
    reported = {name: {"authorize": "upstream"} for name in ("password.test", "token.test", "hiding.test")}
    assert (code, tomllib.loads("\n".join(rules))) == (1, {"registries": reported})
    assert {name for name in logins if f'"upstream" in the table [registries."{name}"]' in agent.process.log()} == {
        *reported
    }
