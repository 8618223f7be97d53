"""Provides `--agents` and the fixtures, and prints the table at the end of the run."""

import pytest
import pytest_asyncio

from tests.integration.agents import ROOT
from tests.integration.conftest import lab, pytest_runtest_makereport
from tests.integration.ordinary import CHECKOUT, code_of
from tests.lab import Lab
from tests.lab.cache import run
from tests.real_registries.cluster import Cluster
from tests.real_registries.sites import Sites

__all__ = ["lab", "pytest_runtest_makereport"]

LEGEND = """\
Each cell has: the node without an agent / the node with one / that node with the rule in [brackets].
A time is a pull that works, and * marks a second attempt."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--agents", metavar="COMMIT", help="run the agents of this commit; default: those of the checkout")


@pytest.fixture(scope="session")
def sites(pytestconfig: pytest.Config) -> Sites:
    commit = pytestconfig.getoption("agents", None)
    return Sites(code_of(run("git", "rev-parse", "--verify", commit, directory=ROOT).strip() if commit else CHECKOUT))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_lab():
    """One lab for all tests of a file, because Harbor takes long to start. The file must be one `xdist_group`."""
    async with Lab.open() as opened:
        yield opened


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_harbor(sites: Sites, shared_lab: Lab):
    async with sites.harbor(shared_lab) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(request: pytest.FixtureRequest, shared_lab: Lab, shared_harbor: Cluster) -> Cluster:
    """The file's Harbor in good health, with new agents."""
    request.node.funcargs["lab"] = shared_lab  # a failed test reports its logs
    await shared_harbor.server.recover()
    await shared_harbor.renew()
    return shared_harbor


@pytest.fixture(autouse=True)
def _rows_reach_the_table(request: pytest.FixtureRequest, sites: Sites):
    """xdist sends a test's properties to the process that prints the table."""
    yield
    request.node.user_properties += [("row", row) for row in sites.rows]
    sites.rows.clear()


def pytest_terminal_summary(terminalreporter) -> None:
    reports = [
        each for group in terminalreporter.stats.values() for each in group if isinstance(each, pytest.TestReport)
    ]
    tables: dict[tuple, list] = {}
    for report in sorted(reports, key=lambda each: (each.location[:2], each.nodeid)):
        for name, row in report.user_properties if report.when == "teardown" else ():
            if name == "row":
                server, event, cells = row
                tables.setdefault((server, report.location[0].endswith("blocks.py")), []).append((event, cells))
    if tables:
        terminalreporter.section("real registries")
        terminalreporter.line(LEGEND)
    for (server, _), rows in tables.items():
        labels = list(dict.fromkeys(label for _, cells in rows for label in cells))
        lines = [[server, *labels], *([event, *(cells.get(each, "") for each in labels)] for event, cells in rows)]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        lines.insert(1, ["-" * width for width in widths])
        terminalreporter.line("")
        for line in lines:
            terminalreporter.line(f"| {' | '.join(map(str.ljust, line, widths, strict=False))} |")
