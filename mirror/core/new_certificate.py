"""Prints a new self-signed certificate and its key, in PEM. The arguments are the addresses and names that it is for.

`mirror.core.key_pair` runs this file as a program, and no module imports it. The certificate is no CA, so trusting it
trusts nothing else. It is valid at any date, so a node's wrong clock does no harm and nothing has to renew it.

Source: RFC 5280 section 4.1.2.5 (the date that means "no expiry").
"""

import sys
from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def main(hosts: list[str]) -> None:
    """Print the certificate, and then the key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=skvaller")
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
    )
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(_name, hosts)), critical=False)
    sys.stdout.buffer.write(builder.sign(key, SHA256()).public_bytes(Encoding.PEM))
    sys.stdout.buffer.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


if __name__ == "__main__":
    main(sys.argv[1:])
