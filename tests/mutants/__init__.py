"""Breaks the code that guards access, bytes, tags and stored data, one step at a time. A quick test must notice each.

`guarded.txt` names the files. The address guard is not among them, because its tests name real metadata addresses.
`listed/` has a file for each module with changes that no test needs to notice. Start reading at `__main__`.

A change applies only in the test's own process and while the test runs. So it does not reach an agent that a test
starts as a program, or a value that is computed at import.

A change negates a condition, reverses a comparison, drops an operand of `and` or `or`, or removes a `raise`, a call or
an assignment. Assertions, statements that only log or count, and the first assignment to a name are skipped. No source
file is written. The run has a network namespace with only loopback, so it needs `unshare`, and root or user namespaces.

`tox -e mutants` tries the functions that differ from the last release. `-- --all` tries all functions, and `-- FILE` or
`-- FILE::FUNCTION` tries those that you name. Settle a change that survives in one of three ways:

- If no user would notice the change, delete the condition or the statement.
- If it matters to a user, add a test whose name states that promise.
- If it only saves time or memory, or words a message, paste the printed entry into `listed/` and give the reason. At
  most 8 % of all changes may be listed.

A survivor is slow, because every test that reaches it has to run. `-- --patience 5` gives up on a change after five
seconds of its likeliest tests. That can report too many survivors, but never too few.

The first run traces all those tests, and later runs reuse the trace in `build/mutants`. An outdated trace can make a
change survive, for example after an edit to a support module or to a caller. Delete that directory then.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
GUARDED = Path(__file__).with_name("guarded.txt").read_text().split()
