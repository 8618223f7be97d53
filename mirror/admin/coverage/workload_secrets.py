"""Words what the workloads' pod has found out about pull secrets (`mirror.prefetch.cover.secret_findings`)."""

from typing import TYPE_CHECKING, Any, Final

from mirror.prefetch.cover.secret_findings import SecretProblem

if TYPE_CHECKING:
    from mirror.prefetch.cover.secret_findings import SecretFinding

_STATES: Final = {
    SecretProblem.REFUSED: "the registry refuses the secret {secrets}",
    SecretProblem.MISSING: "the secret {secrets} does not exist",
    SecretProblem.NO_SECRET: "the secret {secrets} has no password for this image",
    SecretProblem.UNREADABLE: "the secret {secrets} is not in prefetch.workloadSecrets",
    SecretProblem.NO_AGENT: "no agent has checked the secret {secrets}",
    SecretProblem.UNANSWERED: "the registry has not answered for the secret {secrets}",
}


def describe_workload(finding: SecretFinding) -> dict[str, Any]:
    """Return a failing workload as a row of the report has it. `what` is a line for the operator."""
    state = _STATES[finding.problem].format(secrets=finding.secrets) if finding.secrets else "it has no pull secret"
    return {
        "namespace": finding.namespace,
        "workload": finding.workload,
        "secrets": finding.secrets.split(", ") if finding.secrets else [],
        "problem": finding.problem,
        "what": f"{finding.workload} in {finding.namespace}: {state}" if finding.namespace else finding.workload,
    }
