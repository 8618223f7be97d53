"""`tests.mutants` makes the changes that it reports, selects the tests that can notice them, and judges a run."""

import pytest

from tests.mutants import GUARDED, ROOT
from tests.mutants.cache import Cache
from tests.mutants.changes import Module, Switch
from tests.mutants.listing import complaints, entry, parse
from tests.mutants.suite import Outcome

SOURCE = """
def admit(user, is_open):
    if user is None or not is_open:
        raise PermissionError("closed")
    return user or "guest"
"""
STATEMENTS = """
class Door:
    def __init__(self):
        self.entered = 0

    def admit(self, user, check):
        name = user.strip()
        name = name.lower()
        check(name)
        assert name != ""
        if name == "root":
            log.warning("root enters")
        self.entered += 1
        self.last = name
        return self.entered < 10
"""


def load(new=None):
    """Return the function with one change, and a function that returns the changes that calls have reached."""
    module = Module("door.py", SOURCE)
    switch = Switch()
    switch.active = {each.new: each.key for each in module.changes}.get(new)
    names = {"mutants_switch": switch}
    exec(module.code, names)
    return names["admit"], lambda: {each.new for each in module.changes if each.key in switch.reached}


@pytest.mark.parametrize(
    ("new", "arguments", "result"),
    [
        (None, ("", True), "guest"),
        ("not (user is None or not is_open)", ("ann", False), "ann"),
        ("not is_open", (None, True), "guest"),
        ("user is None", ("ann", False), "ann"),
        ("pass", (None, False), "guest"),
        ("user", ("", True), ""),
        ("'guest'", ("ann", True), "guest"),
    ],
)
def test_the_code_behaves_as_its_active_change_says(new, arguments, result):
    admit, _ = load(new)
    assert admit(*arguments) == result


@pytest.mark.parametrize(
    ("arguments", "dropped"),
    [((None, True), {"not is_open"}), (("ann", False), {"user is None"}), ((None, False), set())],
)
def test_a_call_reaches_a_dropped_operand_only_if_that_operand_decides(arguments, dropped):
    admit, reached = load()
    with pytest.raises(PermissionError):
        admit(*arguments)
    assert reached() == {"not (user is None or not is_open)", "not user is None", "pass", *dropped}


@pytest.mark.parametrize(
    ("old", "result"),
    [
        (None, (True, ["ann"], {"entered": 1, "last": "ann"})),
        ("name = name.lower()", (True, ["Ann"], {"entered": 1, "last": "Ann"})),
        ("check(name)", (True, [], {"entered": 1, "last": "ann"})),
        ("self.entered += 1", (True, ["ann"], {"entered": 0, "last": "ann"})),
        ("self.last = name", (True, ["ann"], {"entered": 1})),
        ("self.entered < 10", (False, ["ann"], {"entered": 1, "last": "ann"})),
    ],
)
def test_calls_and_later_assignments_are_removed_and_comparisons_reversed_but_logs_and_assertions_stay(old, result):
    module = Module("door.py", STATEMENTS)
    assert len(module.changes) == 5
    switch = Switch()
    switch.active = {each.old: each.key for each in module.changes}.get(old)
    names = {"mutants_switch": switch}
    exec(module.code, names)
    door = names["Door"]()
    checked = []
    assert (door.admit(" Ann", checked.append), checked, vars(door)) == result


def test_moved_lines_and_docstrings_alter_no_change_and_no_function():
    before = Module("door.py", SOURCE)
    after = Module("door.py", "\n" + SOURCE.replace("is_open):", 'is_open):\n    """Check."""'))
    assert after.changes == before.changes
    assert after.functions == before.functions
    assert Module("door.py", SOURCE.replace("guest", "nobody")).functions != before.functions


def test_a_run_fails_for_a_survivor_and_for_a_needless_entry():
    changes = Module("door.py", SOURCE).changes
    listed = parse("door.py", entry(changes[0]).replace('reason = ""', 'reason = "saves time"'))

    def words(possible, noticed, listed, is_complete=False):
        return [each.partition(" door.py")[0] for each in complaints(possible, possible, noticed, listed, is_complete)]

    assert words(changes, changes[1:], listed) == []
    assert words(changes, changes[1:], []) == ["SURVIVES"]
    assert words(changes, changes, listed) == ["LISTED BUT NOTICED"]
    assert words(changes[1:], changes[1:], listed) == ["LISTED BUT NOT IN THE CODE"]
    assert words(changes, changes[1:], listed, is_complete=True) == ["More than 8% of the changes are listed."]


def test_a_trace_is_outdated_by_an_edit_of_its_test_file_and_by_a_newly_guarded_file(tmp_path):
    file = tmp_path / "test_door.py"
    file.write_text("")
    Cache(tmp_path, [str(file)]).save_trace(str(file), {"door.py::admit": "old"}, [])
    assert Cache(tmp_path, [str(file)]).outdated({"door.py"}) == []
    assert Cache(tmp_path, [str(file)]).outdated({"window.py"}) == [str(file)]
    file.write_text("pass")
    assert Cache(tmp_path, [str(file)]).outdated(set()) == [str(file)]


def test_after_an_edit_the_candidates_are_the_tests_that_reached_the_function_or_else_its_file(tmp_path):
    file = tmp_path / "test_door.py"
    file.write_text("")
    change = Module("door.py", SOURCE).changes[0]
    reached = {"change": {change.key, change.place}, "function": {change.place}, "file": {"door.py::x"}, "none": ()}
    outcomes = [Outcome(test, has_failed=False, reached=keys) for test, keys in reached.items()]

    def candidates(traced_functions):
        Cache(tmp_path, [str(file)]).save_trace(str(file), traced_functions, outcomes)
        return set(Cache(tmp_path, [str(file)]).candidates(change, "present"))

    assert candidates({change.place: "present"}) == {"change"}
    assert candidates({change.place: "earlier"}) == {"change", "function"}
    assert candidates({}) == {"change", "function", "file"}


def test_every_guarded_file_exists():
    assert [path for path in GUARDED if not (ROOT / path).exists()] == []
