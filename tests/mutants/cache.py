"""Remembers what each test file reaches, and what happened to each change.

A change counts as noticed only if a test fails in the present run. An outdated cache can only make a change survive,
for example after an edit to a support module or to a caller. Delete its directory then.
"""

import json
from collections import defaultdict

from tests.mutants import ROOT
from tests.mutants.changes import digest


def file_of(test):
    return test.partition("::")[0]


class Cache:
    def __init__(self, directory, files):
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.digests = {file: digest((ROOT / file).read_text()) for file in files}
        self.traces = {}
        for file in files:
            self.load_trace(file)

    def load_trace(self, file):
        trace = self._read(f"trace-{digest(file)}")
        if trace.get("digest") == self.digests[file]:
            self.traces[file] = trace

    def save_trace(self, file, functions, outcomes):
        reached = defaultdict(list)
        for index, outcome in enumerate(outcomes):
            for key in outcome.reached:
                reached[key].append(index)
        tests = [(each.test, each.duration_s) for each in outcomes]
        trace = {"digest": self.digests[file], "functions": functions, "tests": tests, "reached": reached}
        self._write(f"trace-{digest(file)}", trace)

    def outdated(self, paths):
        """Return the test files that have no trace, or one from before these source files were guarded."""
        return [file for file in self.digests if file not in self.traces or paths - _traced_paths(self.traces[file])]

    def candidates(self, change, function):
        """Return the tests in which a change could make a difference, with their durations.

        `function` is the present digest of the change's function.
        """
        return dict(
            trace["tests"][index] for trace in self.traces.values() for index in _reaching(trace, change, function)
        )

    def result(self, change):
        """Return `killer` and `duration_s`, or the `function`'s digest and those of the files that have `passed`."""
        return self._read(f"change-{change.key}")

    def save_result(self, change, **result):
        self._write(f"change-{change.key}", result)

    def _read(self, name):
        file = self._directory / f"{name}.json"
        return json.loads(file.read_text()) if file.exists() else {}

    def _write(self, name, value):
        partial = self._directory / f"{name}.partial"
        partial.write_text(json.dumps(value))
        partial.replace(partial.with_suffix(".json"))


def _traced_paths(trace):
    return set(map(file_of, trace["functions"]))


def _reaching(trace, change, function):
    """A new trace would take long. So after an edit, take the tests that reached the function, or else its file."""
    reached = trace["reached"]
    if trace["functions"].get(change.place) == function:
        return reached.get(change.key, ())
    if change.place in trace["functions"]:
        return reached.get(change.place, ())
    return [index for place, indexes in reached.items() if file_of(place) == change.path for index in indexes]
