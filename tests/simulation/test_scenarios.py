"""Random scenarios keep the invariants. `tox -e simulation -- --seeds N` runs more of them."""

import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.lab.cache import FetchError
from tests.lab.requirements import skip_or_fail
from tests.simulation.play import play
from tests.simulation.released import ROOT, unpack
from tests.support.repetitions import first_in_ci

if TYPE_CHECKING:
    from pathlib import Path

SEEDS = 200


@pytest.fixture(name="released", scope="module")
def fixture_released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("released")
    try:
        unpack(directory)
    except FetchError as error:
        skip_or_fail(str(error))
    return directory


@pytest.mark.parametrize("seed", first_in_ci(SEEDS // 2, range(SEEDS)))
def test_all_agree_with_the_truth_soon_after_the_last_fault(seed: int, released: Path) -> None:
    failure = play(seed, released)
    assert failure is None, str(failure)


def test_a_seed_gives_one_history_whatever_the_hash_seed(released: Path) -> None:
    code = """if True:
        import sys
        from tests.simulation.released import Released
        from tests.simulation.scenario import draw
        from tests.simulation.stage import Stage

        released = Released(sys.argv[1])
        for seed in range(4):
            stage = Stage(draw(seed), released)
            stage.play()
            print(stage.cluster.trace)
    """
    traces = {
        subprocess.run(
            [sys.executable, "-c", code, released],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("0", "1")
    }
    assert len(traces) == 1
