"""A real Prometheus with the manual's configuration, and the dashboard's panels as Grafana would fill them."""

import asyncio
import json
import math
import os
import re
import shutil
import subprocess
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp

from tests.lab.requirements import require
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.waiting import until

ROOT = Path(__file__).parent.parent.parent
RULES = ROOT / "k8s/chart/alerts/skvaller.yaml"
TOP = json.loads((ROOT / "k8s/chart/dashboards/skvaller.json").read_text())["panels"]
FIRST_SCREEN = [panel for panel in TOP if panel["type"] != "row"]
COLLAPSED = [panel for row in TOP for panel in row.get("panels", [])]


class Prometheus:
    def __init__(self, session):
        self._session = session

    async def get(self, path, **query):
        async with self._session.get(f"/api/v1/{path}", params=query) as response:
            answer = await response.json()
            assert answer["status"] == "success", answer
            return answer["data"]

    async def query(self, expression):
        """The labels and the value of each result."""
        results = (await self.get("query", query=expression))["result"]
        return [(each["metric"], float(each["value"][1])) for each in results]

    async def scraped(self, agents):
        """Wait for a new scrape of all targets in which `agents` of them were up."""
        query = f"sum(up) == {agents} and min(timestamp(up)) > {time.time()}"

        async def is_done():
            await asyncio.sleep(0.1)
            with suppress(aiohttp.ClientError):  # it is starting
                return await self.query(query)

        await until(is_done)

    async def results(self, panel, node=".*", range_s=3600):
        """The results of a panel's queries, by their letters. None may be NaN, negative, or a ratio above 1."""
        variables = {"$__range_s": str(range_s), "$__range": f"{range_s}s", "$__rate_interval": "5m", "$instance": node}
        limit = 1 if panel["fieldConfig"]["defaults"].get("unit") == "percentunit" else math.inf
        found = {}
        for target in panel["targets"]:
            results = await self.query(re.sub(r"\$\w+", lambda name: variables[name[0]], target["expr"]))
            assert all(math.isfinite(value) and 0 <= value <= limit for _, value in results), (panel["title"], results)
            found[target["refId"]] = results
        return found

    async def first_screen(self, node=".*", range_s=3600):
        """By title: a number, None for no data, or a table's rows."""
        screen = {}
        for panel in FIRST_SCREEN:
            results = await self.results(panel, node, range_s)
            if panel["type"] == "table":
                screen[panel["title"]] = _rows(panel, results)
            else:
                [(_, screen[panel["title"]])] = results["A"] or [({}, None)]
        return screen


def _rows(panel, results):
    """Grafana's transformations `merge` and `organize`. A label without a column of its own is a KeyError."""
    layout = panel["transformations"][-1]["options"]
    rows = []
    for letter, samples in results.items():
        for labels, value in samples:
            row = next((row for row in rows if labels.items() <= row.items()), None)
            if row is None:
                rows.append(row := dict(labels))
            row[f"Value #{letter}" if len(results) > 1 else "Value"] = value
    return [{layout["renameByName"][field]: value for field, value in row.items()} for row in rows]


@asynccontextmanager
async def prometheus(directory, targets, scrape="1s"):
    """Run a Prometheus with this scrape interval. A later one in the same directory continues with its data."""
    require("prometheus")
    directory.mkdir(exist_ok=True)
    shutil.copy(RULES, directory)
    manual = re.search(r"rule_files:[^`]+", (ROOT / "docs/guides/monitoring.md").read_text())[0]
    config, replaced = re.subn(r"targets: .*", f"targets: {json.dumps(targets)}", manual.replace("30s", scrape))
    assert replaced == 1
    file, port = directory / "prometheus.yml", free_port()
    file.write_text(config + "global: {evaluation_interval: 1s}\n")
    process = await asyncio.create_subprocess_exec(
        "prometheus",
        *(f"--config.file={file}", f"--web.listen-address={HOST}:{port}", f"--storage.tsdb.path={directory / 'data'}"),
        env={"PATH": os.environ["PATH"], "GOMAXPROCS": "1"},
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        async with aiohttp.ClientSession(f"http://{HOST}:{port}") as session:
            yield Prometheus(session)
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


def promtool(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    require("promtool")
    return subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=240, check=False)
