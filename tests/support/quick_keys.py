"""Makes the agent's keys in the test's own process, which takes a millisecond instead of a process."""

import io
from contextlib import redirect_stdout

from mirror.core import new_certificate
from mirror.core.key_pair import KeyPair


def quick_pair(hosts=("127.0.0.1",)) -> KeyPair:
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output:
        new_certificate.main(list(hosts))
    return KeyPair.parse(output.buffer.getvalue().decode())
