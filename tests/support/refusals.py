"""Records the requests that a listener or its middleware refuses."""

from collections import Counter


class Refusals(Counter[str]):
    """Counts refusals by reason."""

    def refused(self, reason: str) -> None:
        self[reason] += 1
