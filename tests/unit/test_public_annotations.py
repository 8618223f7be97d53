"""Other programs can inspect the Python API, so its annotations need no import under `TYPE_CHECKING`."""

import annotationlib
import inspect

import pytest

import gossip
import mirror

EXPORTED = [(package, name) for package in (gossip, mirror) for name in package.__all__]


def annotated(value) -> list:
    """A function, or a class with its bases and public methods."""
    if not inspect.isclass(value):
        return [value] if callable(value) else []
    members = [member for name, member in inspect.getmembers(value) if not name.startswith("_") or name.endswith("__")]
    functions = [member.fget if isinstance(member, property) else member for member in members]
    return [*value.__mro__, *(each for each in functions if inspect.isfunction(each) or inspect.ismethod(each))]


@pytest.mark.parametrize(("package", "name"), EXPORTED, ids=[name for _, name in EXPORTED])
def test_the_annotations_of_an_exported_name_can_be_evaluated(package, name) -> None:
    faults = []
    for each in annotated(getattr(package, name)):
        try:
            annotationlib.get_annotations(each)
        except NameError as error:
            faults.append(f"{each.__module__}.{each.__qualname__}: {error}")
    assert faults == []
