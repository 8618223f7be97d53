"""What a runtime's error says about a registry. `tests/integration/outage/test_same_image.py` has the real runtimes."""

import pytest

from mirror.pull.outages.probes import PullFailure, read_error
from mirror.pull.outages.verdict import Result

HEAD = 'failed to resolve reference "r.test/app:x": failed to do request: Head "https://r.test/v2/app/manifests/x": '


@pytest.mark.parametrize(
    ("error", "result"),
    [
        ('failed to resolve reference "r.test/app:x": r.test/app:x: not found', Result.ANSWERED),
        ("manifest for app:x not found: manifest unknown", Result.ANSWERED),
        ("pull access denied, repository does not exist or may require authorization", Result.ANSWERED),
        ("failed to fetch anonymous token: unexpected status: 401 Unauthorized", Result.ANSWERED),
        ("unexpected status from HEAD request to https://r.test/v2/app/manifests/x: 403 Forbidden", Result.ANSWERED),
        ("unexpected status from HEAD request: 503 Service Unavailable", Result.FAILED),
        ("unexpected status from HEAD request: 429 Too Many Requests", Result.FAILED),
        ("unexpected media type text/html for sha256:0123: not found", Result.FAILED),
        (HEAD + "Forbidden", Result.FAILED),
        (HEAD + "dial tcp 10.0.0.1:443: connect: permission denied", Result.FAILED),
        (HEAD + "dial tcp: lookup r.test: no such host", Result.FAILED),
        (HEAD + "x509: certificate has expired or is not yet valid", Result.FAILED),
        (HEAD + "x509: certificate signed by unknown authority", Result.LISTENING),
    ],
)
def test_only_a_registrys_own_refusal_counts_as_an_answer(error: str, result: Result) -> None:
    assert read_error(PullFailure(error)) is result


@pytest.mark.parametrize(("status", "result"), [(401, Result.ANSWERED), (403, Result.ANSWERED), (500, Result.FAILED)])
def test_a_status_needs_no_known_words(status: int, result: Result) -> None:
    assert read_error(PullFailure("error from registry: access forbidden", status)) is result
