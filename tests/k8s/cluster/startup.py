"""Observes an agent's pod while it starts: its containers, their logs, and the node's startup taint."""

from tests.k8s.cluster.cluster import START_S_MAX, TAINT
from tests.waiting import until


async def containers(cluster, node):
    """The statuses of the containers in a node's agent pod, by their names."""
    pod = (await cluster.agents()).get(node.name, {"status": {}})
    return {each["name"]: each for each in pod["status"].get("containerStatuses", ())}


async def is_tainted(cluster, node):
    return any(each["key"] == TAINT for each in (await cluster.plane.get("node", node.name))["spec"].get("taints", ()))


async def until_untainted(cluster, node):
    async def is_untainted():
        return not await is_tainted(cluster, node)

    await until(is_untainted, START_S_MAX)


async def until_logged(cluster, node, container, text, times=1):
    async def is_logged():
        if "containerID" not in (await containers(cluster, node)).get(container, {}):
            return False
        pod = (await cluster.agents())[node.name]["metadata"]["name"]
        log = await cluster.plane.kubectl("--namespace=skvaller", "logs", pod, f"-c={container}")
        return log.count(text) >= times

    await until(is_logged, START_S_MAX)
