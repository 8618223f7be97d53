"""Seeded names, manifests and gossip keys at the edge of what the parsers accept. `rng` is a `random.Random`."""

import copy
import re

VALUES = (None, "", [], {}, 0, -1, 2**63 - 1, 1.5, True, "ü", [None], "unknown", "a b,c\n")
_LABELS = (
    "a",
    "A",
    "0",
    "00",
    "256",
    "0x7f",
    "4294967296",
    "xn--a",
    "xn--zz-zz",
    "a--b",
    "a" * 63,
    "localhost",
    "test",
)
_IN_BRACKETS = ("", "", "0", "1", "fd09", "FFFF", "12345", ".", "1.2.3.4", "01.2.3.4", "a.b")
_PATHS = ("a", "0", "v2", "library", "blobs", "manifests", "tags", "list", "referrers", "a__b", "a.b", "a" * 120)


def odd_name(rng):
    """An image name that is valid, or nearly so."""

    def some(separator, parts, most):
        return separator.join(rng.choices(parts, k=rng.randint(1, most)))

    bracketed = rng.choice(["", "::", "fd09::"]) + some(":", _IN_BRACKETS, 3)
    known = rng.choice(["docker.io", "INDEX.docker.io", "skvaller.internal", "registry.test"])
    host = rng.choice([some(".", _LABELS, 4), ".".join(["a" * 63] * 4), f"[{bracketed}]", f"[{bracketed}]", known])
    port = rng.choice(["", "", "", "", ":0", ":80", ":443", ":00443", ":29990", ":65535", ":65536"])
    tag = rng.choice(["", ":1", ":_", ":" + "T" * 128, f":sha256-{'a' * 64}.sig"])
    digest = rng.choice(["", "", "", f"@sha256:{'b' * 64}", f"@sha512:{'c' * 128}"])
    return f"{host}{port}/" * (rng.random() < 0.9) + some("/", _PATHS, 3) + tag + digest


def mutated(rng, document, values=VALUES):
    """A copy of a JSON or TOML document in which one field is missing, or has another value."""
    containers, fields = [document := copy.deepcopy(document)], []
    for container in containers:
        for key in container if isinstance(container, dict) else range(len(container)):
            fields.append((container, key))
            containers += [container[key]] * isinstance(container[key], dict | list)
    container, key = rng.choice(fields)
    if rng.random() < 0.2:
        del container[key]
    else:
        container[key] = rng.choice(values)
    return document


def odd_key(rng, key):
    """A gossip key or a label, as another release or a wrong clock could have written it."""
    at = rng.randrange(len(key))
    return rng.choice(
        [
            key,
            key + b" more",
            key[: at + 1],
            key[:at] + rng.randbytes(1) + key[at + 1 :],
            re.sub(rb"\b\d+\b", rng.choice([b"0", b"-1", b"9" * 12, b"9" * 18]), key),
        ]
    )
