"""Hypothesis strategies for members, and for the fields that messages share with them."""

from hypothesis import strategies as st

from gossip.state.epoch import Epoch
from gossip.state.membership import Member, Status

u32 = st.integers(0, 2**32 - 1)
u64 = st.integers(0, 2**64 - 1)
text = st.text(st.characters(categories=("L", "N", "P", "S")), max_size=20)
names = st.text(st.characters(categories=("L", "N", "P")), min_size=1, max_size=20)
epochs = st.builds(Epoch, st.integers(1, 2**63 - 1), u64)
ports = st.integers(1, 65535)
members = st.builds(
    Member,
    name=names,
    epoch=epochs,
    address=names,
    publish_port=ports,
    router_port=ports,
    zone=text,
    attributes=st.dictionaries(text, text, max_size=4),
    server_key=st.just(b"") | st.binary(min_size=32, max_size=32),
    protocol=st.integers(1, 5),
    refutation=u32,
    status=st.sampled_from(Status),
)
