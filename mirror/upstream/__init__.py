"""The registries as a source of images.

The agent sends a request to the endpoints that the operator configured for a registry (`endpoints`), with the client's
own credentials. It can download a large blob in parallel ranges (`ranges`), and records whether each registry answers
(`health`).

Read `source.py` first.
"""

from typing import TYPE_CHECKING

from mirror.compat import released

if not TYPE_CHECKING:  # earlier releases had a module `mirror.upstream`, whose names must still resolve
    __getattr__ = released.names_of(__name__)
