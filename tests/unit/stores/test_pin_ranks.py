"""What the saved ranks say about a node's age."""

import time
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.oci import Digest
from mirror.stores.containerd.pin_ranks import RANK_LABEL, ImageRanks, Rank
from mirror.stores.spare_copies import NEW_NODE_S, Need


@pytest.mark.parametrize(
    ("need", "age_s", "is_new"),
    [
        (Need.LISTED, NEW_NODE_S - 600, True),
        (Need.LISTED, NEW_NODE_S + 600, False),
        (Need.NONE, NEW_NODE_S + 600, True),
        (Need.RUNNING, None, True),
    ],
    ids=["restarted while new", "long lasting", "a former worker", "only its own pull"],
)
async def test_a_node_is_new_unless_it_made_a_needed_copy_long_ago(need, age_s, is_new):
    rank = Rank(is_copy=True, copy_need=need, used_at=time.time() - age_s if age_s else 0)
    saved = Mock(digest=str(Digest.of(b"image")), labels={RANK_LABEL: rank.label()})
    ranks = ImageRanks(["k8s.io"], Mock(), keeps_copies=True)
    await ranks.load(Mock(labelled_content=AsyncMock(return_value=[saved])))
    assert ranks.is_new == is_new
