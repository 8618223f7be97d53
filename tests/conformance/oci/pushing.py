"""The whole conformance suite (pull, push, discovery, management) against `skvaller.internal`, on three agents.

`python -m tests.conformance.oci.pushing` runs only this. It needs Go, but not root.
"""

import asyncio
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from gossip import ClusterSecret
from mirror.commands.demo.scene import running_agents
from mirror.push.token import PushTokens
from tests.conformance.oci.suite import build_suite, read_outcomes
from tests.lab.process import run

TIMEOUT_S: Final = 900.0
OPTIONAL: Final = ("BLOBS_DIGEST_HEADER", "BLOBS_UPLOAD_CANCEL", "MANIFESTS_DIGEST_HEADER")
"""Checks that the suite leaves out by default."""
IGNORED_RANGE: Final = ("range 500-0", "Skip")
"""An invalid range, which a server may ignore (RFC 9110 section 14.2)."""


async def passes() -> bool:
    """Run the suite and print the totals, and the whole report if a test did not pass."""
    program = build_suite()
    with TemporaryDirectory() as work:
        async with running_agents("abc", Path(work), "http://127.0.0.1:1", push=True) as (agent, *_):
            environment = {
                "OCI_REGISTRY": agent.url.removeprefix("http://"),
                "OCI_TLS": "disabled",
                "OCI_REPO1": "skvaller.internal/conformance/one",
                "OCI_REPO2": "skvaller.internal/conformance/two",
                "OCI_USERNAME": "push",
                "OCI_PASSWORD": PushTokens(ClusterSecret.from_file(agent.secret_file)).current,
                **{f"OCI_API_{name}": "true" for name in OPTIONAL},
            }
            script = ("sh", "-c", 'cd "$0" && "$1" || true', work, program)  # the report says what failed
            report = await run(*script, environment=environment, timeout_s=TIMEOUT_S)
    outcomes = read_outcomes(report)
    total = Counter(outcome for _, outcome in outcomes.elements())
    others = {(name.rpartition("/")[2], outcome) for name, outcome in outcomes if outcome != "Pass"}
    passed = bool(total) and others <= {IGNORED_RANGE}
    counts = ", ".join(f"{number} {outcome}" for outcome, number in sorted(total.items()))
    sys.stdout.write(f"{'' if passed else report}skvaller.internal on three agents: {counts}\n")
    return passed


if __name__ == "__main__":
    sys.exit(0 if asyncio.run(passes()) else 1)
