"""Breaks the code that guards access, bytes, tags and stored data, one step at a time. A quick test must notice each.

`guarded.txt` names the files. The address guard is not among them, because its tests name real metadata addresses.
`listed/` has a file for each module with changes that no test needs to notice. Start reading at `__main__`.

A change applies only in the test's own process and while the test runs. So it does not reach an agent that a test
starts as a program, or a value that is computed at import.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
GUARDED = Path(__file__).with_name("guarded.txt").read_text().split()
