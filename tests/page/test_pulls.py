"""Latest pulls tells a lookup, a running pull and an aborted one from a finished one."""

import re
import time

from mirror.core.registry_state import RegistryState
from tests.page.browser import visiting
from tests.page.thousand import simulated_agent
from tests.support.pull_history import SIZE, History
from tests.support.serving import serving


async def test_a_lookup_a_running_pull_and_an_aborted_one_say_so(tmp_path, screenshots):
    node = History(RegistryState.UP)
    node.start("aborted", "one")
    node.blob_part("one", range(SIZE), SIZE // 2)
    node.start("running", "two")
    node.unfinished = ends = []
    node.blob("two")
    node.report(RegistryState.DOWN)
    node.tag("lookup")
    async with serving(simulated_agent(tmp_path, 3, journal=node.journal)) as url, visiting(url) as visit:
        await visit.shows("#latest-pulls", "Nothing was downloaded")
        assert await visit.page.locator("#latest-pulls .badge").all_inner_texts() == ["lookup", "running", "aborted"]
        [_, at, _, size, duration] = await visit.page.locator("#latest-pulls tr:has(.running) td").all_inner_texts()
        assert (size, duration) == ("", "")
        assert at.endswith(time.strftime("%H:%M:%S UTC", time.gmtime(node.pulls()[1]["at"])))
        await visit.look(screenshots, "latest-pulls")
        ends[0]()
        await visit.shows("#latest-pulls", f"app:running\t[^\t]+\tpeer\t{2 * SIZE} B")
        await visit.page.click("#tab-pulls")
        assert not re.search("running +running", await visit.shows("#pull-list", "app:aborted +aborted"))
