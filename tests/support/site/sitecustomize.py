"""Loaded by each Python process that a test starts. It copies an agent's restarts to a file that the test reads."""

import logging
import os

if os.access(file := os.environ.get("TESTS_RESTARTS_FILE", ""), os.W_OK):
    logging.getLogger("mirror.restarts").addHandler(logging.FileHandler(file, delay=True))
