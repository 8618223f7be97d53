"""Steps of the scenes in which agents check passwords before any pod pulls with them."""

from collections import Counter

from mirror.upstream.challenge import basic_header

NEW = basic_header("red", "a new word")


def name_of(image):
    return f"{image.repository}:{image.tag}"


async def stored(teams, name, *readers):
    """An image that the node `a` has pulled with the first password."""
    image = teams.registry.push(name, name.encode(), readers=readers)
    assert await teams.pull("a", image, readers[0], by_tag=True)
    return image


async def starts_in_outage(teams, image, password):
    teams.registry.trouble = "errors"
    is_served = await teams.client("b", password).get(image.repository, "manifests", image.digest, "HEAD")
    teams.registry.trouble = ""
    return is_served is not None


def count_passwords(teams):
    """Return a counter of the Authorization headers that the registry and its token server get from now on."""
    sent, answer = Counter(), teams.registry.answer

    def counted(node, method, path, query, headers):
        sent[headers.get("Authorization")] += 1
        return answer(node, method, path, query, headers)

    teams.registry.answer = counted
    return sent
