"""All commands, in the order of `--help`."""

from __future__ import annotations

from mirror.commands import (
    completion,
    configure,
    control,
    demo,
    doctor,
    explain,
    find,
    herd,
    install,
    members,
    prefetch,
    push,
    schema,
    secret,
    serve,
    simulate,
    status,
    top,
    transfers,
    untaint,
)

COMMANDS = (
    install,
    serve,
    configure,
    doctor,
    status,
    members,
    find,
    explain,
    transfers,
    herd,
    top,
    prefetch,
    push,
    control,
    schema,
    demo,
    simulate,
    secret,
    untaint,
    completion,
)
