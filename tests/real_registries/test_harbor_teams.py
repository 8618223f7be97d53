"""Two teams have a private project each in a real Harbor. The agents have a login for both, as after the tutorial."""

import json
from dataclasses import replace

from tests.real_registries.cluster import Setup


async def test_only_an_images_team_gets_it_from_a_healthy_harbor_and_from_a_stopped_one(lab, sites):
    def flags(harbor) -> tuple:
        login = dict(zip(("username", "password"), harbor.robot, strict=True))
        file = lab.directory / "logins.json"
        file.write_text(json.dumps({"auths": {harbor.name: login}}))
        return "--prefetch-auth-file", file

    async with sites.empty_harbor(lab, flags) as cluster:
        harbor = cluster.server
        own = []
        for team in "red", "blue":
            await harbor.add_project(team, public=False)
            image = await harbor.publish(f"{team}/app:v1", index=team == "red")
            own.append(Setup(team, image.name, image, await harbor.add_team(team)))
        red, blue = own
        others = [
            replace(red, label="other team", secret=blue.secret),
            replace(red, label="other team, digest", name=red.image.pinned, secret=blue.secret),
            replace(blue, label="no secret, digest", name=blue.image.pinned, secret=None),
        ]
        await cluster.hold(*own)
        await cluster.check_cover()
        cluster.setups += others
        refused = [each.label for each in others]

        await cluster.compare("healthy, other teams", refused=refused, only=refused)
        async with harbor.stopped("core"):
            await cluster.compare("core stopped, other teams", refused=refused, only=refused)
            assert not cluster.puller.content()
            await cluster.compare("core stopped, own teams", lost=["red", "blue"], only=["red", "blue"])
