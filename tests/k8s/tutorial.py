"""The values of the tutorial for Kubernetes, as a reader puts them together."""

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cluster import TUTORIAL, code_block

LOGIN = "Give the agents a login"
PULL_SECRET = "guides/private-registries.md", "Choose a login"
PROVIDER_VALUES, AUTOSCALER_VALUES = (TUTORIAL, LOGIN, 0), (TUTORIAL, "Prepare for an autoscaler", 0)
PULL_SECRET_VALUES = *PULL_SECRET, 2
"""The additions, each as its page, its heading and the number of its block."""


def pasted_values(platform, image, secrets="regcred"):
    """The text of the first block, with only the platform, the image (`NAME:TAG`) and the secrets filled in."""
    repository, _, tag = image.rpartition(":")
    text = code_block(TUTORIAL, "Install", 0)
    filled = {"eks": f'"{platform}"', "registry.example.com/skvaller": repository, "TAG": tag, "regcred": secrets}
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
