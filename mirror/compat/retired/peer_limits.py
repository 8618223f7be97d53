"""Former constants, most of which are now defaults of `mirror.p2p.peers.health.Timing`."""

from typing import Final

from mirror.p2p.peers.health import TIMING

ANSWER_S: Final = TIMING.answer_s
LATE_ANSWER_S: Final = TIMING.busy_answer_s
SILENT_S: Final = TIMING.reask_s
TIMES: Final = 4.0
AHEAD_BYTES: Final = TIMING.buffered_bytes
FAIR_S: Final = 5.0
SLOW_S: Final = TIMING.avoid_s
