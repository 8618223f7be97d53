"""A progress display that shows nothing, for pulls with the demo's client."""


class Unwatched:
    """A `mirror.commands.demo.client.ProgressObserver` that ignores all updates."""

    def begin(self, name: str, size: int) -> None:
        """Do nothing."""

    def advance(self, name: str, size: int) -> None:
        """Do nothing."""

    def end(self, fetched: object) -> None:
        """Do nothing."""
