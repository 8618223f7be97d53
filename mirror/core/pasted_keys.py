"""Recognizes a key or certificate that was pasted in place of its file's path, so that no message repeats it."""

import re
from typing import Final

# PEM; PEM in base64, as Kubernetes stores it; and the body of PEM alone, which begins with a sequence in DER.
_KEY: Final = re.compile(r"-----BEGIN |LS0tLS1CRUdJ|(?<![\w/.-])M[A-I][A-Za-z0-9+/]{60}|[A-Za-z0-9+/]{256}")


def has_pasted_key(text: str) -> bool:
    """Whether a text seems to contain a private key or a certificate."""
    return _KEY.search(text) is not None
