"""Declares settings (`option`), and parses their values from text.

Each `read_...` function takes a string and returns a value, or raises a ValueError that says what is allowed.
"""

import re
import shlex
from contextlib import suppress
from dataclasses import MISSING, dataclass, field
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.core.disk import FreeMin, Share
from mirror.core.errors import without_credentials
from mirror.core.image_words import image_words
from mirror.core.oci import InvalidReferenceError, image_name
from mirror.core.pasted_keys import has_pasted_key

if TYPE_CHECKING:
    from collections.abc import Callable

IMAGES_MAX: Final = 100
"""How many images can be named in one setting."""
ROUTER_PORT: Final = 29993
"""The default port for gossip requests. It is also used for a seed (the address of another agent) that names no
port.
"""
QUOTED_CHARACTERS_MAX: Final = 100
_LOGIN: Final = re.compile(r"(?<!\S)([\w.:=-]*://)?\S*@(?!sha\d+:)")
"""A word up to its last `@`, unless a digest follows. A refused URL may be too malformed to find its password in."""
_HOST_NAME: Final = re.compile(r"(?!\d+$)[\w.-]{1,253}", re.ASCII)


class Default(int):
    """A number that is a setting's default. Its type tells it apart from the same number set by the operator."""


def option(parse: Callable[[str], Any], help_text: str, *, default: Any = MISSING, factory: Any = MISSING) -> Any:
    """Return a dataclass field for `Settings`. `parse` converts the setting's text, or raises a ValueError that says
    what is allowed.
    """
    metadata = {"parse": parse, "help": help_text}
    if factory is not MISSING:
        return field(default_factory=factory, metadata=metadata)
    return field(default=default, metadata=metadata)


def words(text: str) -> tuple[str, ...]:
    """Split a list that is separated by commas or white space."""
    return tuple(part for part in re.split(r"[,\s]+", text) if part)


def quoted(text: str) -> str:
    """A refused value for an error message, without credentials, and shortened so that the reason stays visible."""
    if has_pasted_key(text):
        return "a pasted key or certificate"
    text = without_credentials(_LOGIN.sub(r"\1...@", text))
    quoted = repr(text[:QUOTED_CHARACTERS_MAX])
    return f"{quoted}..." if len(text) > QUOTED_CHARACTERS_MAX else quoted


def read_text(text: str) -> str:
    """Parse a non-empty, printable name."""
    if not text or len(text) > 253 or not text.isprintable():
        raise ValueError("1 to 253 printable characters")
    return text


def read_optional_text(text: str) -> str:
    """Parse a name that may be empty."""
    return read_text(text) if text else ""


def read_port(text: str) -> int:
    """Parse a port number."""
    if not (text.isascii() and text.isdecimal()) or not 0 < int(text) < 65536:
        raise ValueError("a port, 1 to 65535")
    return int(text)


def read_address(text: str) -> str:
    """Parse an IP address."""
    try:
        return str(ip_address(text))
    except ValueError:
        raise ValueError("an IPv4 or IPv6 address, such as 10.0.0.7 or ::1") from None


def read_seed(text: str) -> str:
    """Parse the address of another agent, and return it as `host:port`. If it has no port, `ROUTER_PORT` is added."""
    with suppress(ValueError):
        return f"[{IPv6Address(text[1:-1] if text.startswith('[') and text.endswith(']') else text)}]:{ROUTER_PORT}"
    if _HOST_NAME.fullmatch(text):
        return f"{text}:{ROUTER_PORT}"
    host, _, port = text.rpartition(":")
    if not host or len(host) > 253 or (":" in host and not (host.startswith("[") and host.endswith("]"))):
        raise ValueError(f"host or host:port of other agents, such as 10.0.0.7 or [::1]:29993, but not {quoted(text)}")
    read_port(port)
    return text


def read_loopback(text: str) -> str:
    """Parse a loopback IP address."""
    address = read_address(text)
    if not ip_address(address).is_loopback:
        raise ValueError("a loopback address (127.0.0.1 or ::1): pulls come from this machine alone")
    return address


_DURATION_PART: Final = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m|h|d)"
DURATION: Final = f"^(?:{_DURATION_PART})+$"
_UNITS_S: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}


def read_duration(text: str, unit: str = "s") -> float:
    """Parse a duration such as `90s` or `1h30m`. `unit` is the unit of the result, and of a bare number."""
    if re.fullmatch(DURATION, text):
        return sum(float(number) * _UNITS_S[each] for number, each in re.findall(_DURATION_PART, text)) / _UNITS_S[unit]
    with suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise ValueError("a duration such as 90s, 5m, 2h or 7d")


def read_seconds(text: str) -> float:
    """Parse a duration of up to an hour, and return it in seconds."""
    with suppress(ValueError):
        if (seconds := read_duration(text)) <= 3600:
            return seconds
    raise ValueError("seconds, 0 to 3600, or a duration such as 5m")


SHARE: Final = r"^(100|[0-9]{1,2}(?:\.[0-9]{1,3})?) ?%$"
PERCENT: Final = r"^(100|[0-9]{1,2}) ?%$"
SIZE: Final = r"^([0-9]{1,15}(?:\.[0-9]{1,9})?)\s*(|k|[KMGT]i?)B?$"
_FLAGS: Final = {"true": True, "on": True, "yes": True, "false": False, "off": False, "no": False}
_UNITS: Final = {
    "": 1,
    "k": 10**3,
    "K": 10**3,
    "M": 10**6,
    "G": 10**9,
    "T": 10**12,
    "Ki": 2**10,
    "Mi": 2**20,
    "Gi": 2**30,
    "Ti": 2**40,
}


def read_size(text: str) -> int:
    """Parse a number of bytes, with or without a unit."""
    match = re.fullmatch(SIZE, text)
    whole, _, fraction = match[1].partition(".") if match else ("", "", "")
    if match is None or (fraction.strip("0") and not match[2]):  # `1.5` has probably lost its unit
        raise ValueError("a number of bytes, such as 500000000, 1.5G or 10Gi")
    # Integer arithmetic avoids rounding errors: `1.5G` is 15 * 10**9 // 10.
    return int(whole + fraction) * _UNITS[match[2]] // int("1" + "0" * len(fraction))


def read_size_or_share(text: str) -> int | Share:
    """Parse a number of bytes, or a percentage of a disk."""
    if share := re.fullmatch(SHARE, text):
        return Share(float(share[1])) if float(share[1]) else 0
    try:
        return read_size(text)
    except ValueError as error:
        raise ValueError(f"{error}, or a share of the disk, such as 25%") from None


def read_free_min(text: str) -> FreeMin:
    """Parse the free space to keep on a disk: a size, a percentage, or `auto`."""
    if text == "auto":
        return "auto"
    with suppress(ValueError):
        amount = read_size_or_share(text)
        # A tiny size such as `12` probably lacks its unit, and would in effect turn the disk guard off.
        if isinstance(amount, Share) or not 0 < amount <= 100:
            return amount
    raise ValueError("a share of the disk such as 12%, a size such as 5G, or auto")


def read_days(text: str) -> float:
    """Parse a duration, and return it in days."""
    with suppress(ValueError):
        if (days := read_duration(text, "d")) <= 99_999:
            return days
    raise ValueError("days, 0 to 99999, such as 7 or 0.5, or a duration such as 12h")


def read_flag(text: str) -> bool:
    """Parse a boolean: true, on or yes, or false, off or no."""
    value = _FLAGS.get(text.lower())
    if value is None:
        raise ValueError("true or false")
    return value


def read_count(text: str) -> int:
    """Parse a positive integer."""
    if not (text.isascii() and text.isdecimal()) or not 0 < int(text) < 100_000:
        raise ValueError("a number, 1 to 99999")
    return int(text)


def read_percent(text: str) -> int:
    """Parse a whole percentage, with or without the percent sign."""
    return _read_up_to_100(match[1] if (match := re.fullmatch(PERCENT, text)) else text, "a whole percentage")


def read_copies(text: str) -> int:
    """Parse a number of copies, which may be 0."""
    return _read_up_to_100(text, "a number of nodes")


def _read_up_to_100(text: str, what: str) -> int:
    if not (text.isascii() and text.isdecimal()) or int(text) > 100:
        raise ValueError(f"{what}, 0 to 100")
    return int(text)


def read_images(text: str, images_max: int = IMAGES_MAX) -> tuple[str, ...]:
    """Parse a list of image names. They are expanded to their full form, and duplicates are removed."""
    try:
        names = tuple(dict.fromkeys(map(image_name, image_words([text]))))
    except InvalidReferenceError as error:
        cause = _LOGIN.sub(r"\1...@", str(error))
        raise ValueError(f"images such as nginx:1.27 or quay.io/team/app:v2 ({cause})") from error
    if len(names) > images_max:
        raise ValueError(f"at most {images_max} images")
    return names


def split_command(text: str) -> tuple[dict[str, str], list[str]]:
    """Split a command line as a shell does, into its leading NAME=VALUE words and the program with its arguments."""
    allowed = "a program's absolute path, followed by its arguments, quoted as in a shell"
    try:
        arguments = shlex.split(text)
        variables = {}
    except ValueError:
        raise ValueError(allowed) from None
    while arguments and re.match(r"\w+=", arguments[0]):
        name, _, value = arguments.pop(0).partition("=")
        variables[name] = value
    if not arguments or not arguments[0].startswith("/") or "\0" in text:
        raise ValueError(allowed)
    return variables, arguments


def read_command(text: str) -> str:
    """Validate a command line for `split_command`. It may be empty."""
    if text.strip():
        split_command(text)
    return text.strip()


def read_path(text: str) -> Path:
    """Parse an absolute path."""
    path = Path(text)
    if "\0" in text or not path.is_absolute():
        raise ValueError("an absolute path")
    return path


@dataclass(frozen=True, slots=True)
class Choice:
    """A parser that accepts one of the `allowed` words."""

    allowed: tuple[str, ...]

    def __call__(self, text: str) -> str:
        """Parse a choice, ignoring case."""
        if text.lower() not in self.allowed:
            raise ValueError(f"one of {', '.join(self.allowed)}")
        return text.lower()


LEASE_SEED: Final = "lease:"
"""The prefix of a seed that names a Kubernetes Lease."""
PAGE_SEEDS: Final = ("http://", "https://")
"""The prefixes of a seed that is a URL."""


class SettingsError(Exception):
    """A setting is invalid, or conflicts with another. The message is meant for the operator."""


def read_addresses(text: str) -> tuple[str, ...]:
    """A list of seeds as `host:port`, separated by commas or white space. Raises ValueError saying what is allowed."""
    return tuple(map(read_seed, words(text)))
