"""The replicated state: the OR-set, the index of holders, and the membership. These modules do no I/O."""

from typing import TYPE_CHECKING

from gossip import released

if not TYPE_CHECKING:  # a former module had this name
    __getattr__ = released.FORMER.names_of(__name__)
