"""Runs an agent that learns of the members seconds before it accepts their keys. Pass `LATE_KEYS` as `within`."""

import sys
import time
from functools import cache

from gossip.protocol.owner_sets import OwnerSets
from mirror.app import lifecycle
from mirror.cli import main
from tests.waiting import HANG_S

LATE_KEYS = (sys.executable, "-m", "tests.integration.security.late_keys")
LATE_S = 1.5

if __name__ == "__main__":
    accepts, first_at = OwnerSets._accepts, cache(time.monotonic)
    OwnerSets._accepts = lambda *arguments: first_at() + LATE_S < time.monotonic() and accepts(*arguments)
    lifecycle.RULES_WAIT_S_MAX = lifecycle.KEYS_WAIT_S_MAX = HANG_S  # so the machine's load decides nothing
    sys.argv = sys.argv[3:]
    sys.exit(main())
