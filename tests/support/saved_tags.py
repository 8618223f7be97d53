"""Checks that an agent has saved tags in containerd's content labels, where they survive its restart."""


async def has_saved_tags(node, *images):
    labels = await node.ctr("content", "ls")
    return all(each.name in labels for each in images)
