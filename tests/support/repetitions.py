"""Divides the repetitions of one scene between CI and `tox -e release`."""

import pytest


def first_in_ci(count, values):
    """Parameters of which CI runs the first `count`. The others run before a release."""
    values = list(values)
    return [*values[:count], *(pytest.param(each, marks=pytest.mark.release) for each in values[count:])]
