"""`skvaller install` and `skvaller uninstall`: an agent as a service of this machine, without Kubernetes."""

from __future__ import annotations

import asyncio
import io
import os
import shutil
import sys
import time
from contextlib import suppress
from dataclasses import MISSING, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.commands import Commands, complain
from mirror.error_words import in_words
from mirror.settings.installed import SECRET_FILE, SETTINGS_FILE, STATE_DIRECTORY, client_url, url_of
from mirror.settings.settings import Settings, SettingsError, load

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Sequence

    from mirror.installation.record import Record
    from mirror.runtimes.atomic_files import Change

RECORD: Final = STATE_DIRECTORY / "installed.json"
AGENTS_OWN: Final = tuple(STATE_DIRECTORY / f"epoch{end}" for end in ("", ".keys", ".met"))
UNITS: Final = Path("/etc/systemd/system")
LINK: Final = Path("/usr/local/bin/skvaller")
"""So that the other commands are found by their name."""
ANSWER_S_MAX: Final = 30.0
READY_S_MAX: Final = 10.0
SHOWN: Final = ("address", "seeds", "name", "zone")
"""The settings that `--help` lists; the others can be given as well."""


class InstallError(Exception):
    """It cannot go on; says why and what to do. Running it again goes on from here."""


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare both commands."""
    import argparse

    install = commands.add_parser(
        "install",
        help="run an agent as a service of this machine",
        description="Install an agent on a machine without Kubernetes: the cluster secret, a settings file "
        f"({SETTINGS_FILE}), a systemd service, and containerd led to the agent. Then it runs `skvaller doctor`. On "
        "the first machine, use neither --secret-file nor --seeds: it makes the secret, and prints the command for the "
        "others. Each of these needs a copy of the secret (--secret-file) and the address of a machine that has an "
        "agent already (--seeds). Run it again to change settings, after an update, or to go on after an error. Exit "
        "code: 0 done, 1 something is left to do.",
        epilog="The other flags of `skvaller serve` can be given too, except --config and --registries. They are "
        f"written into {SETTINGS_FILE}.",
    )
    for setting in fields(Settings):
        if setting.name not in {"registries", "secret_file"}:
            install.add_argument(
                f"--{setting.name.replace('_', '-')}",
                metavar=setting.name.upper(),
                help=setting.metadata["help"].replace("%", "%%") if setting.name in SHOWN else argparse.SUPPRESS,
                default=argparse.SUPPRESS,
            )
    install.add_argument(
        "--secret-file",
        metavar="FILE",
        help=f"a copy of the cluster secret, which is {SECRET_FILE} on the other machines; - reads it from standard "
        "input",
    )
    install.add_argument(
        "--restart-containerd",
        action="store_true",
        help="restart containerd if it has to read its configuration again; running containers go on",
    )
    install.add_argument("--dry-run", action="store_true", help="change nothing, and list what would be changed")
    install.set_defaults(run=_install)

    uninstall = commands.add_parser(
        "uninstall",
        help="undo install",
        description="Stop the agent, lead containerd back to the registries, and remove what `skvaller install` made. "
        "What others made or changed stays, and is listed. Exit code: 0 done, 1 something could not be undone.",
    )
    uninstall.add_argument("--dry-run", action="store_true", help="change nothing, and list what would be changed")
    uninstall.set_defaults(run=_uninstall)


class Steps:
    """Does one thing after another and says so; with `dry_run` it only says so."""

    def __init__(self, *, dry_run: bool) -> None:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)  # errors stand between these lines where they belong
        self.dry_run = dry_run
        self.failed = False
        self.changed = False
        """Whether any file is not as it was, or would not be."""

    def show(self, *changes: Change | None) -> bool:
        """Tell what became of some files; whether any is not as it was."""
        from mirror.runtimes.atomic_files import Action

        same = {Action.UNCHANGED, Action.SKIPPED, Action.LEFT, Action.FAILED}
        told = [change for change in changes if change is not None]
        for change in told:
            print(("would be " if self.dry_run and change.action not in same else "") + str(change))
        self.failed |= any(change.failed for change in told)
        changed = any(change.action not in same for change in told)
        self.changed |= changed
        return changed

    def systemctl(self, *words: str) -> None:
        """Run systemctl. Raises `InstallError`."""
        from mirror.installation.place import systemctl

        command = f"systemctl {' '.join(words)}"
        print(f"{'would run' if self.dry_run else 'run'}: {command}")
        if not self.dry_run and (trouble := systemctl(*words)):
            raise InstallError(f"`{command}` failed: {trouble}")


def _install(options: argparse.Namespace) -> int:
    from mirror.runtimes.atomic_files import FileTextError, rehearsal

    steps = Steps(dry_run=options.dry_run)
    try:
        _check_root(options)
        with rehearsal(on=steps.dry_run):
            return _install_all(options, steps)
    except (InstallError, FileTextError, SettingsError, OSError) as error:
        complain(error)
        return 1


def _install_all(options: argparse.Namespace, steps: Steps) -> int:
    from mirror.installation import place
    from mirror.installation.record import Record

    program, record = place.program(), Record(RECORD)
    systemd = place.has_systemd()
    containerd = bool(shutil.which("containerd")) or Settings().containerd_socket.exists()
    text, settings = _settings(options)
    if systemd:
        _check_service(program, settings)
    if steps.dry_run:
        print(_plan(settings))
    _put_secret(options, settings, steps, record)
    changed = steps.show(record.write(SETTINGS_FILE, text, over_changes=True))
    steps.show(record.link(LINK, program) if LINK.parent != program.parent else None)
    if containerd:
        _lead_containerd(settings, steps, restart=options.restart_containerd)
    else:
        print("containerd is not on this machine. For podman: skvaller configure --runtime podman --help")
    if systemd:
        _start(program, settings, steps, record, changed=changed)
    else:
        print(
            "\nsystemd does not run on this machine, so the agent is not started. Start it with this command, also "
            f"after each boot:\n\n  {program} serve --config {SETTINGS_FILE}\n\nThen run `skvaller doctor`."
        )
    if steps.dry_run and steps.changed:
        from mirror.runtimes.atomic_files import Action, Change

        action = Action.CHANGED if RECORD.exists() else Action.CREATED
        steps.show(Change(RECORD, action, "tells `skvaller uninstall` what was made"))
    if not steps.dry_run and (systemd or _ask(client_url(), 0)):
        _examine(settings, steps)
        print(
            f"\nOn the next machine, with {settings.secret_file} of this one as FILE:\n\n"
            f"  {program} install --secret-file FILE --seeds {settings.own_seed}"
            + " --restart-containerd"
            * options.restart_containerd
        )
    return 1 if steps.failed else 0


def _plan(settings: Settings) -> str:
    """How the agent would find others, and they it."""
    seeds = f"join the cluster through {', '.join(settings.seeds)}" if settings.seeds else "begin a cluster of its own"
    return f"the agent would {seeds}, and others would reach it at {settings.address}"


def _check_service(program: Path, settings: Settings) -> None:
    """Refuse what would only be found out when half is done. Raises `InstallError`."""
    from mirror.installation import place
    from mirror.installation.record import Record
    from mirror.installation.units import unit_texts
    from mirror.runtimes.atomic_files import rehearsal

    if trouble := place.trouble_with(program):
        raise InstallError(f"{trouble}. {place.OTHERS}")
    for directory in _other_places(settings):
        if hidden := place.hidden_by(directory):
            raise InstallError(f"the service does not see what is below {hidden}: take another place than {directory}")
    with rehearsal():
        for name, text in unit_texts(program, SETTINGS_FILE, _other_places(settings)).items():
            change = Record(RECORD).write(UNITS / name, text)
            if change.failed:
                raise InstallError(f"{change.path}: {change.detail}")


def _other_places(settings: Settings) -> list[Path]:
    """The directories that the agent writes to, besides its own and the temporary ones that systemd makes for it."""
    from mirror.installation.place import TEMPORARY

    state = [settings.epoch_file.parent] if settings.epoch_file else []
    named = {settings.layout_dir, settings.spool_dir, settings.push_dir, *state}
    return sorted(each for each in named if not any(map(each.is_relative_to, (STATE_DIRECTORY, *TEMPORARY))))


def _check_root(options: argparse.Namespace) -> None:
    if os.geteuid() != 0 and not options.dry_run:
        raise InstallError(f"this takes root: sudo {' '.join(sys.argv)}")


def _settings(options: argparse.Namespace) -> tuple[str, Settings]:
    """The text of the settings file, and what it means. Raises `SettingsError`, `FileTextError` or `InstallError`."""
    from mirror.installation.place import own_address
    from mirror.installation.settings_text import HEAD, toml_value, with_settings
    from mirror.runtimes.atomic_files import read
    from mirror.settings.store_choice import CONTAINERD, choose_store

    known = {each.name: each for each in fields(Settings)}
    given = {name: getattr(options, name) for name in known if name in options and name != "secret_file"}
    asked = load({"secret_file": str(SECRET_FILE)} | given, {}, None)  # refuses what is wrong
    text = read(SETTINGS_FILE)
    if text is None:
        address = given.get("address") or own_address(given.get("seeds", "").partition(",")[0])
        if not address:
            raise InstallError("name the address by which other machines reach this one: --address 10.0.0.7")
        given = {
            "address": address,
            "secret_file": str(SECRET_FILE),
            "epoch_file": str(STATE_DIRECTORY / "epoch"),
            "spool_dir": str(STATE_DIRECTORY),
            # Said explicitly: containerd may be late at some start. nerdctl and ctr use its namespace `default`.
            **(
                {"store": CONTAINERD, "containerd_namespaces": "k8s.io,default"}
                if asyncio.run(choose_store(asked))[0] == CONTAINERD
                else {}
            ),
            **given,
        }
    defaults = {name: None if each.default is MISSING else each.default for name, each in known.items()}
    text = with_settings(
        HEAD if text is None else text, {name: toml_value(defaults[name], value) for name, value in given.items()}
    )
    return text, load({}, {}, SETTINGS_FILE, text)


def _put_secret(options: argparse.Namespace, settings: Settings, steps: Steps, record: Record) -> None:
    """Write the cluster secret: the one that is given, or for the first machine a new one."""
    import base64
    import secrets

    from gossip import ClusterSecret, ConfigError
    from mirror.installation.record import SECRET_MODE

    file, given = settings.secret_file, options.secret_file
    if file is None:
        return
    try:
        there = file.read_bytes() if file.exists() else None
        known = ClusterSecret.from_content(there, str(file)).curve_keys() if there is not None else []
        if given is not None:
            secret = _read_given(given)
            current = ClusterSecret.from_content(secret, given).curve_keys()[0]
            if known and current not in known:
                raise InstallError(
                    f"{file} is another secret already. To join the other cluster, remove that file and run this "
                    "again. To change the secret of a cluster that runs, see docs/operations.md."
                )
        elif there is None and settings.seeds:
            raise InstallError(
                f"the cluster of {settings.seeds[0]} has a secret: copy {SECRET_FILE} from a machine of it, and name "
                "the copy with --secret-file"
            )
        else:
            secret = base64.b64encode(secrets.token_bytes(32)) + b"\n"
    except ConfigError as error:
        raise InstallError(f"{given or file}: {error}") from error
    steps.show(record.write(file, secret if there is None else there, SECRET_MODE))


def _read_given(file: str) -> bytes:
    try:
        if file != "-":
            return Path(file).read_bytes()
        if secret := sys.stdin.buffer.read():
            return secret
        raise InstallError("--secret-file -: nothing came on standard input. Did the command before the pipe fail?")
    except OSError as error:
        raise InstallError(
            f"--secret-file: {in_words(error)}. Copy {SECRET_FILE} from a machine of the cluster, and name the copy"
        ) from error


def _lead_containerd(settings: Settings, steps: Steps, *, restart: bool) -> None:
    from mirror.commands.configure import lead_containerd

    mirror = url_of(settings.client_address, settings.client_port)
    changes, must_restart = lead_containerd(mirror, settings.containerd_socket)
    steps.show(*changes)
    if must_restart and restart:
        steps.systemctl("restart", "containerd")
    elif must_restart and steps.dry_run:
        print("containerd would have to be restarted then, which --restart-containerd does")


def _start(program: Path, settings: Settings, steps: Steps, record: Record, *, changed: bool) -> None:
    """Write the units, and have the agent run as the program and the files are now."""
    from mirror.installation.place import started_at
    from mirror.installation.units import HOSTS, SERVICE, unit_texts

    places = _other_places(settings)
    for directory in places:
        if not steps.dry_run:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    texts = unit_texts(program, SETTINGS_FILE, places)
    new = steps.show(*(record.write(UNITS / name, text) for name, text in texts.items()))
    if new:
        steps.systemctl("daemon-reload")
    steps.systemctl("enable", SERVICE, HOSTS)
    old = program.exists() and program.stat().st_mtime > started_at(SERVICE)
    steps.systemctl("restart" if new or changed or old else "start", SERVICE)
    if not steps.dry_run and _ask(client_url(), ANSWER_S_MAX) is None:
        raise InstallError(f"the agent does not answer. Its log says why: journalctl -u {SERVICE} -n 50")


def _ask(url: str, within_s: float, ready: Callable[[dict[str, Any]], bool] = bool) -> dict[str, Any] | None:
    """What the agent at `url` says of itself once it is `ready`, or when time is up; None when there is no answer."""
    from mirror.local_api.client import AgentError, ask_agent

    deadline = time.monotonic() + within_s
    while True:
        answer: dict[str, Any] | None = None
        with suppress(AgentError):
            answer = ask_agent(url, "node")
        if (answer and ready(answer)) or time.monotonic() >= deadline:
            return answer
        time.sleep(0.2)


def _examine(settings: Settings, steps: Steps) -> None:
    from mirror.commands.doctor import examine

    # What takes a moment after the start is no finding.
    _ask(client_url(), READY_S_MAX, lambda agent: agent["store_answers"] and (agent["members"] or not settings.seeds))
    print("\nskvaller doctor:")
    steps.failed |= examine(client_url()) > 1


def _uninstall(options: argparse.Namespace) -> int:
    from mirror.runtimes.atomic_files import FileTextError, rehearsal

    steps = Steps(dry_run=options.dry_run)
    try:
        _check_root(options)
        with rehearsal(on=steps.dry_run):
            _uninstall_all(steps)
    except (InstallError, FileTextError, OSError) as error:
        complain(error)
        return 1
    return 1 if steps.failed else 0


def _uninstall_all(steps: Steps) -> None:
    from mirror.commands.configure import lead_away
    from mirror.installation.place import has_systemd, program
    from mirror.installation.record import Record
    from mirror.installation.units import HOSTS, SERVICE
    from mirror.runtimes.atomic_files import Action, Change

    if not RECORD.exists():
        print("nothing here was installed by `skvaller install`; for containerd alone there is `skvaller cleanup`")
        return
    record = Record(RECORD)
    units = [name for name in (HOSTS, SERVICE) if record.is_ours(UNITS / name)]
    if units and has_systemd():
        steps.systemctl("disable", "--now", *units)
    steps.show(*dict.fromkeys(lead_away()))  # in a rehearsal a file is still there when it is found again
    files, settings = record.files, _installed_settings()
    steps.show(*map(record.remove, files))
    if units and has_systemd():
        steps.systemctl("daemon-reload")
    for file in AGENTS_OWN:
        if steps.dry_run and file.exists():
            steps.show(Change(file, Action.REMOVED))
        elif not steps.dry_run:
            file.unlink(missing_ok=True)
    if steps.dry_run:
        steps.show(Change(RECORD, Action.REMOVED))
    record.forget()
    _show_rest([*files, RECORD], _other_places(settings), program(), steps)
    if settings.containerd_pin_bytes_max:
        print(
            "left: layers that containerd keeps for the agent; `ctr -n k8s.io leases rm --sync skvaller` releases them"
        )


def _installed_settings() -> Settings:
    """What the agent was started with, as far as that can be read."""
    try:
        return load({}, {}, SETTINGS_FILE)
    except SettingsError:
        return Settings()


def _show_rest(removed: Sequence[Path], others: Sequence[Path], program: Path, steps: Steps) -> None:
    """Tell what is still there."""
    gone = {*removed, *AGENTS_OWN} if steps.dry_run else set()
    for directory in (SETTINGS_FILE.parent, STATE_DIRECTORY):
        for path in sorted(directory.iterdir()) if directory.is_dir() else ():
            if path not in gone:
                print(f"left: {path}")
    for directory in others:
        if directory.is_dir():
            print(f"left: {directory}")
    print(f"left: the program, {program}")
    if _ask(client_url(), 0) and not steps.dry_run:
        print(f"left: an agent that answers at {client_url()}; it was not started by `skvaller install`")
