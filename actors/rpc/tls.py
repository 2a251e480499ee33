"""Certificates for mutual TLS between machines (decision 0044).

Each deployment generates a certificate authority, which its actors receive with their other
secrets. A process generates its own keys and sends only the public half through Ray, to the actor
that it wants to call. That actor returns a client certificate.

Certificates do not expire. They are useless once their deployment has ended, and dates would only
make connections fail on a long-lived cluster or on a machine whose clock is wrong.

`cryptography` is imported on first use, so that actors on a single machine never load it.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import secrets
import ssl
import tempfile
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

__all__ = ["CertificateAuthority", "PrivateKey", "server_name"]

_NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
# "no well-defined expiration date" in RFC 5280, section 4.1.2.5.
_NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


def server_name(incarnation: str) -> str:
    """Return the name in the certificate of an actor's process."""
    return f"{incarnation}.agentraft.invalid"


class PrivateKey:
    """A newly generated key that never leaves this process."""

    def __init__(self) -> None:
        self._key = _generate_key()

    @property
    def public_key(self) -> bytes:
        """The public key, in PEM format."""
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

        return self._key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)

    def context(self, certificate: bytes, trusted: bytes, *, is_server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context for mutual authentication.

        The context presents `certificate` and accepts only peers certified by the authority
        `trusted`.
        """
        from cryptography.hazmat.primitives.serialization import (
            BestAvailableEncryption,
            Encoding,
            PrivateFormat,
        )

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(cadata=trusted.decode())
        if is_server:
            context.num_tickets = 0  # Sessions are never resumed.
        # `ssl` loads keys only from files. This file has mode 0600, and its password stays in
        # memory.
        password = secrets.token_hex(32).encode()
        with tempfile.NamedTemporaryFile(prefix="agentraft-tls-") as file:
            file.write(
                self._key.private_bytes(
                    Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password)
                )
                + certificate
            )
            file.flush()
            context.load_cert_chain(file.name, password=password)
        return context


@dataclass(frozen=True)
class CertificateAuthority:
    """A deployment's self-signed CA certificate and private key, both in PEM format."""

    certificate: bytes
    key: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> CertificateAuthority:
        """Create an authority with a new key."""
        from cryptography import x509
        from cryptography.hazmat.primitives.serialization import (
            Encoding,
            NoEncryption,
            PrivateFormat,
        )

        key, name = _generate_key(), _name(f"AgentRaft deployment {secrets.token_hex(8)}")
        usage = x509.KeyUsage(
            key_cert_sign=True,
            crl_sign=False,
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = x509.CertificateBuilder().subject_name(name).issuer_name(name)
        builder = builder.add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        ).add_extension(usage, critical=True)
        return cls(
            _sign(builder, key.public_key(), key),
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        )

    def issue(self, public_key: bytes, *, server: str = "") -> bytes:
        """Issue a certificate for `public_key`.

        The result is a server certificate for the name `server` if that is given, and a client
        certificate otherwise.
        """
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import (
            load_pem_private_key,
            load_pem_public_key,
        )
        from cryptography.x509.oid import ExtendedKeyUsageOID

        subject_key, issuer_key = (
            load_pem_public_key(public_key),
            load_pem_private_key(self.key, None),
        )
        assert isinstance(subject_key, ec.EllipticCurvePublicKey)
        assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
        purpose = ExtendedKeyUsageOID.SERVER_AUTH if server else ExtendedKeyUsageOID.CLIENT_AUTH
        builder = (
            x509.CertificateBuilder()
            .subject_name(_name(server or "client"))
            .issuer_name(x509.load_pem_x509_certificate(self.certificate).subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        )
        if server:
            builder = builder.add_extension(
                x509.SubjectAlternativeName([x509.DNSName(server)]), critical=False
            )
        return _sign(builder, subject_key, issuer_key)


def _generate_key() -> ec.EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.generate_private_key(ec.SECP256R1())


def _name(common_name: str) -> x509.Name:
    from cryptography import x509

    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])


def _sign(
    builder: x509.CertificateBuilder,
    subject_key: ec.EllipticCurvePublicKey,
    issuer_key: ec.EllipticCurvePrivateKey,
) -> bytes:
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding

    return (
        builder.public_key(subject_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(subject_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
            critical=False,
        )
        .sign(issuer_key, SHA256())
        .public_bytes(Encoding.PEM)
    )
