"""Searches for a test that fails with each change, and passes without it. Such a test is the change's killer."""

import functools
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path

from tests.mutants import ROOT
from tests.mutants.cache import file_of
from tests.mutants.suite import Suite

TRACE_TIMEOUT_S = 600
HANG_S = 1
HANG_FACTOR = 3
"""A test hangs if it takes longer than `HANG_S` plus `HANG_FACTOR` times its traced duration."""

_inherited = []
"""The forked workers find the search here, because collected tests cannot be pickled."""


class Search:
    def __init__(self, changes, functions, cache, jobs, patience_s):
        self._changes = changes
        self._functions = functions
        self._cache = cache
        self._jobs = jobs
        self._patience_s = patience_s
        self._suite = Suite(self._work)
        self._controls = {}
        self._noticed = set()

    def noticed(self):
        """Return the changes that a test notices."""
        files = set(self._outdated(self._changes))
        for change in self._changes:
            files.update(map(file_of, self._candidates(change)))
            files.add(file_of(self._cache.result(change).get("killer", "")))
        if files := sorted(files & self._cache.digests.keys()):
            print(f"Collecting the tests of {len(files)} files.")
            self._suite.start(files)
        return self._noticed

    def _work(self):
        _inherited.append(self)
        remembered = [each for each in self._changes if self._cache.result(each).get("killer") in self._suite.items]
        for _, noticed in self._in_workers(Search._repeat, _by_function(remembered)):
            self._noticed.update(noticed)
        print(f"The tests of the last run notice {len(self._noticed)} of {len(self._changes)} changes.")
        if not (remaining := [each for each in self._changes if each not in self._noticed]):
            return
        files = self._outdated(remaining)
        for count, (file, _) in enumerate(self._in_workers(Search._trace, files), 1):
            self._cache.load_trace(file)
            print(f"traced {count}/{len(files)} {file}")
        groups = _by_function(remaining)
        for count, (changes, noticed) in enumerate(self._in_workers(Search._search, groups), 1):
            self._noticed.update(noticed)
            print(f"tried {count}/{len(groups)} {changes[0].place}: {len(noticed)} of {len(changes)} noticed")
            for change in changes:
                if change not in noticed:
                    print(f"    not noticed: {change}")

    def _outdated(self, changes):
        return self._cache.outdated({each.path for each in changes})

    def _candidates(self, change):
        return self._cache.candidates(change, self._functions[change.place])

    def _in_workers(self, method, tasks):
        pool = ProcessPoolExecutor(self._jobs, get_context("fork"))
        try:
            futures = {pool.submit(_call, method, task): task for task in tasks}
            for future in as_completed(futures):
                yield futures[future], future.result()
        finally:
            pool.shutdown(cancel_futures=True)

    def _trace(self, file):
        tests = [test for test in self._suite.items if file_of(test) == file]
        outcomes = []
        while rest := tests[len(outcomes) :]:
            outcomes += self._suite.run(dict.fromkeys(rest, TRACE_TIMEOUT_S))
            if outcomes[-1].has_failed:
                print(f"Left out, because it fails without a change: {outcomes[-1].test}")
        self._cache.save_trace(file, self._functions, [each for each in outcomes if not each.has_failed])

    def _repeat(self, changes):
        results = {change: self._cache.result(change) for change in changes}
        return [
            change for change, last in results.items() if self._killer(change, {last["killer"]: last["duration_s"]})
        ]

    def _search(self, changes):
        """Try the changes of one function, which often have the same killer."""
        noticed = []
        killers = set()
        for change in changes:
            function = self._functions[change.place]
            last = self._cache.result(change)
            passed = last["passed"] if last.get("function") == function else {}
            tests = {
                test: duration_s
                for test, duration_s in self._candidates(change).items()
                if test in self._suite.items and passed.get(file_of(test)) != self._cache.digests[file_of(test)]
            }
            chosen = within(self._patience_s, likeliest_first(change, tests, killers))
            if killer := self._killer(change, chosen):
                noticed.append(change)
                killers.add(killer)
                self._cache.save_result(change, killer=killer, duration_s=tests[killer])
            else:
                finished = set(map(file_of, chosen)) - set(map(file_of, tests.keys() - chosen.keys()))
                passed |= {file: self._cache.digests[file] for file in finished}
                self._cache.save_result(change, function=function, passed=passed)
        return noticed

    def _killer(self, change, tests):
        limits_s = {test: HANG_S + HANG_FACTOR * duration_s for test, duration_s in tests.items()}
        while limits_s:
            outcomes = self._suite.run(limits_s, change.key)
            last = outcomes[-1]
            alone = {last.test: limits_s[last.test]}
            if last.has_failed and last.is_suspect:
                self._controls.pop(last.test, None)
            # A test that was slow or ran after others must fail again alone, so that neither they nor chance decide.
            is_certain = len(outcomes) == 1 and not last.is_suspect
            is_killer = last.has_failed and self._passes_unchanged(last.test, alone)
            if is_killer and (is_certain or self._suite.run(alone, change.key)[0].has_failed):
                return last.test
            for outcome in outcomes:
                del limits_s[outcome.test]
        return None

    def _passes_unchanged(self, test, alone):
        if test not in self._controls:
            self._controls[test] = not self._suite.run(alone)[0].has_failed
            if not self._controls[test]:
                print(f"Left out, because it fails alone without a change: {test}")
        return self._controls[test]


def likeliest_first(change, tests, killers):
    """Order the tests by their duration, divided by a guess at how likely each is to notice the change."""
    module = Path(change.path)
    cases = Counter()

    def cost(test):
        file = Path(file_of(test))
        likelihood = 1
        if test in killers:
            likelihood *= 10
        if module.stem in file.stem:
            likelihood *= 5
        if ".".join(module.with_suffix("").parts) in _text_of(file):
            likelihood *= 10
        if module.parent.name in file.parts:
            likelihood *= 5
        function = test.partition("[")[0]
        cases[function] += 1
        likelihood /= cases[function]  # a further case of the same test shows less that is new
        return (tests[test] + 0.01) / likelihood

    return {test: tests[test] for test in sorted(tests, key=cost)}


def within(seconds, tests):
    """Return the first test, and the following ones that fit into `seconds`."""
    chosen = {}
    for test, duration_s in tests.items():
        if duration_s <= seconds or not chosen:
            chosen[test] = duration_s
            seconds -= duration_s
    return chosen


@functools.cache
def _text_of(file):
    return (ROOT / file).read_text()


def _by_function(changes):
    groups = defaultdict(list)
    for change in changes:
        groups[change.place].append(change)
    return list(groups.values())


def _call(method, task):
    return method(_inherited[-1], task)
