"""Lists the modules whose `add(commands)` the command line calls to declare its commands.

`push` declares the commands of four more modules. `about` is not listed, because it also needs the top-level parser.
The order of the commands in `--help` is defined in `overview`.
"""

from mirror.commands import (
    completion,
    configure,
    control,
    demo,
    doctor,
    drain,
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
    workloads,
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
    drain,
    control,
    schema,
    demo,
    simulate,
    secret,
    untaint,
    workloads,
    completion,
)
