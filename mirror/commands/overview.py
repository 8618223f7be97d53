"""The parts of `--help` that are kept in one place for all commands: the grouped list of commands, and examples."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

GROUPS: Final = {
    "Everyday commands": ("status", "doctor", "images", "explain", "prefetch", "top"),
    "Images without a registry": ("load", "save", "remove", "token", "drain"),
    "Troubleshooting": ("members", "find", "transfers", "herd", "invalidate", "mirroring"),
    "Setting up a machine": ("install", "uninstall", "configure", "cleanup"),
    "Other commands": ("demo", "simulate", "schema", "completion", "version", "help"),
    "Run by the service or the chart's pods": ("serve", "secret", "untaint", "workloads"),
}
"""The title of each group in the list of commands, and the commands in that group."""

EXAMPLES: Final = {
    "status": ("skvaller status", "kubectl exec -n skvaller ds/skvaller -c agent -- skvaller status"),
    "doctor": ("sudo skvaller doctor", "kubectl exec -n skvaller POD -c agent -- skvaller doctor"),
    "images": ("skvaller images", "skvaller images --all --json", "skvaller images --at-risk - < images.txt"),
    "explain": ("skvaller explain nginx:1.27",),
    "prefetch": ("skvaller prefetch nginx:1.27 --wait --timeout 5m", "skvaller prefetch redis:7 --nodes zone=a"),
    "top": ("skvaller top", "kubectl exec -it -n skvaller ds/skvaller -c agent -- skvaller top"),
    "load": ("docker save app:dev | skvaller load", "skvaller load -i app.tar --prefetch"),
    "save": ("skvaller save app:dev -o app.tar", "skvaller save '*' -o backup.tar"),
    "remove": ("skvaller remove app:dev", "skvaller remove 'app:pr-*' --older-than 30d --dry-run"),
    "token": ("skvaller token | docker login localhost:29990 --username push --password-stdin",),
    "drain": ("skvaller drain --timeout 5m",),
    "members": ("skvaller members --json",),
    "find": ("skvaller find nginx:1.27",),
    "invalidate": ("skvaller invalidate quay.io/team/app:latest",),
    "mirroring": ("skvaller mirroring off --everywhere",),
    "install": (
        "sudo skvaller install --restart-containerd --reload-docker --push",
        "sudo skvaller install --secret-file secret --seeds 10.0.0.7",
    ),
}
"""The example command lines that are printed at the end of a command's help."""


def command_list(summaries: Mapping[str, str]) -> str:
    """Format the list of commands by group. `summaries` maps each command to its one-line help."""
    return "\n".join(
        f"{title}:\n" + "".join(f"  {name:12}{summaries[name]}\n" for name in names) for title, names in GROUPS.items()
    )
