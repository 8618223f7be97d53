"""The values of the tutorial for Kubernetes and of the guides that continue it, as a reader puts them together."""

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cluster import TUTORIAL, code_block

PULL_SECRET = "guides/private-images.md", "Give the agents credentials"
PULL_SECRET_VALUES = *PULL_SECRET, 2
PROVIDER_VALUES = "guides/private-images.md", "Use the nodes' cloud identity", 0
AUTOSCALER_VALUES = "guides/autoscaling.md", "Prepare for an autoscaler", 0
"""The additions, each as its page, its heading and the number of its block."""


def pasted_values(platform, image, secrets="regcred", *, has_provider):
    """The text of the tutorial's values, with only what its comments ask for filled in. `image` is `NAME:TAG`."""
    repository, _, tag = image.rpartition(":")
    text = code_block(TUTORIAL, "Install", 0)
    filled = {
        "eks": f'"{platform}"',
        "registry.example.com/skvaller": repository,
        "TAG": tag,
        "regcred": secrets,
        "provider: true": "provider: true" if has_provider else "provider: false",
    }
    for example, own in filled.items():
        assert text.count(example) == 1
        text = text.replace(example, own)
    return text


def with_additions(text, api_server, *additions):
    """The values in `text` with these additions, whose values for `prefetch` go below the existing key."""
    values = yaml.safe_load(text)
    for addition in additions:
        more = yaml.safe_load(code_block(*addition).replace("https://api.example.com", api_server))
        values |= more | {"prefetch": values["prefetch"] | more.get("prefetch", {})}
    return values
