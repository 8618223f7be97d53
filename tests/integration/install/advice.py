"""Follows the advice for a missing `config_path` word for word, as an operator would."""

import re
from pathlib import Path


def follow(advice: str, path=Path) -> None:
    """Edit the file as the advice says. `path` finds a file by the name that the advice uses."""
    if inline := re.match(r"Set (.*) in the existing table \S+ in (\S+),", advice):
        path(inline[2]).write_text(path(inline[2]).read_text().replace('config_path = ""', inline[1]))
        return
    instruction, _, lines = advice.partition("\n\n")
    found = re.match(r"(Create|Add|Replace|Insert)\D*?(?:line (\d+) of )?(/\S+\.toml)", instruction)
    assert found, advice
    verb, number, file = found[1], int(found[2] or 0), path(found[3])
    old = [] if verb == "Create" else file.read_bytes().decode().split("\n")
    start, end = {"Replace": (number - 1, number), "Insert": (number, number)}.get(verb, (len(old), len(old)))
    file.write_text("\n".join([*old[:start], lines, *old[end:]]))
