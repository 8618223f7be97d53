"""Fails a test in which an agent has restarted a task, because the restart would otherwise hide a bug.

Agents in the test's process and in its children write their restarts to a file. Agents in the lab have their own
environment, so the lab reads their logs. A test that wants a task to fail raises `PlantedError` in it.
"""

import logging
import os
import re
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from unittest.mock import patch

RESTARTED = "has failed and starts again"


class PlantedError(Exception):
    """A bug that a test has planted."""


def assert_no_restart(log):
    for record in re.split(rf"(?=the task \S+ {RESTARTED})", log)[1:]:
        assert PlantedError.__name__ in record, record[:5000]


@contextmanager
def recorded_restarts():
    """Yield a function that returns the restarts since its last call, of this process and its children."""
    paths = filter(None, (str(Path(__file__).with_name("site")), os.environ.get("PYTHONPATH")))
    with (
        NamedTemporaryFile("r", prefix="restarts-") as file,
        closing(logging.FileHandler(file.name)) as handler,
        patch.object(logging.getLogger("mirror.restarts"), "handlers", [handler]),
        patch.dict(os.environ, TESTS_RESTARTS_FILE=file.name, PYTHONPATH=os.pathsep.join(paths)),
    ):
        yield file.read
