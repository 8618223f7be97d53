"""The conformance suite's program, and how to read its report."""

import re
from collections import Counter
from pathlib import Path
from typing import Final

from tests.lab.cache import cached, go_install

SUITE: Final = "github.com/opencontainers/distribution-spec/conformance"
_RESULT = re.compile(r"^( *)OCI Conformance Test/(.+): (Pass|Skip|Disabled|FAIL|Error)$", re.MULTILINE)


def build_suite() -> Path:
    """The program, built once. Raises `FetchError`."""
    return cached("oci-conformance", lambda work: go_install(work / "bin", f"{SUITE}@latest")) / "conformance"


def read_outcomes(report: str) -> Counter[tuple[str, str]]:
    """How often each test had each outcome. The report is an indented tree, whose leaves are the tests."""
    lines = _RESULT.findall(report)
    depths = [len(indent) for indent, _, _ in lines] + [0]
    return Counter(
        (name, outcome)
        for (_, name, outcome), depth, next_depth in zip(lines, depths, depths[1:], strict=False)
        if next_depth <= depth
    )
