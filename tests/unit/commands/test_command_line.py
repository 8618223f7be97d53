"""The command line: errors for mistyped arguments, the help, and output to a closed pipe."""

import shlex
import subprocess
import sys

import pytest

from mirror.cli import main, make_parser
from mirror.commands.overview import EXAMPLES, GROUPS


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["stauts"], "unknown command 'stauts' (did you mean status?)"),
        (["serve", "--sedes", "10.0.0.2:29993"], "unknown flag --sedes (did you mean --seeds?)"),
        (["serve", "--layout-dri=/x"], "unknown flag --layout-dri (did you mean --layout-dir?)"),
        (["find", "nginx", "redis"], "unexpected argument 'redis'"),
        (["find"], "required: DIGEST|IMAGE"),
        (["remove", "*", "--older-than", "30"], "12h or 30d"),
        (["help", "lod"], "unknown command 'lod' (did you mean load?)"),
        (["prefetch", "--timeout", "5 minutes"], "a duration such as 90s, 5m"),
    ],
)
def test_a_usage_error_is_short_and_suggests_the_right_argument(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(words)
    assert end.value.code == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 2
    assert "--help" in error


@pytest.mark.slow
@pytest.mark.parametrize("words", ["schema", "serve --help", "completion bash", "--help"])
def test_a_closed_pipe_causes_no_error_message(words: str) -> None:
    command = f"{sys.executable} -m mirror {words} | head -c 1"
    done = subprocess.run(["bash", "-c", f"set -o pipefail; {command}"], capture_output=True, text=True, check=False)
    assert done.stderr == ""
    assert done.returncode in {0, 141}, "all was written before, or the reader had gone"


def printed(capsys, words: str) -> str:
    with pytest.raises(SystemExit) as end:
        main(words.split())
    assert end.value.code == 0
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "same"), [("", "--help"), ("help", "--help"), ("help serve", "serve --help"), ("version", "--version")]
)
def test_help_and_version_work_as_commands_and_as_flags(capsys, words, same):
    assert printed(capsys, words) == printed(capsys, same) != ""


def test_the_help_lists_every_command_once(capsys):
    listed = [line.split()[0] for line in printed(capsys, "--help").splitlines() if line.startswith("  ")]
    assert sorted(listed) == sorted(make_parser().commands)


def test_everyday_commands_show_examples_that_parse():
    assert set(GROUPS["Everyday commands"]) <= set(EXAMPLES)
    parser = make_parser()
    for name, examples in EXAMPLES.items():
        for example in examples:
            assert example in parser.commands[name].format_help()
            parser.parse_args([name, *shlex.split(example.split(f"skvaller {name}")[1].partition("|")[0])])


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("serve --push --zone a", "push", "true"),
        ("install --prefetch-rollouts", "prefetch_rollouts", "true"),
        ("install --push false", "push", "false"),
        ("prefetch --timeout 1h30m", "timeout", 5400),
        ("drain --timeout 5m", "timeout", 300),
        ("remove app --older-than 1d12h", "older_than", 129_600),
        ("simulate --duration 5m", "duration", 300),
        ("simulate --pause 1m:5s:2", "pause", [[60, 5, 2]]),
    ],
)
def test_switches_need_no_value_and_durations_take_units(words, name, value):
    assert getattr(make_parser().parse_args(words.split()), name) == value
