"""Certificates for Ray's TLS.

Ray checks a certificate against the IP address of its pod, which is unknown until the pod starts.
An init container therefore runs this module to issue the certificate. No other container receives
the key of the cluster's certificate authority.

KubeRay's own mutual TLS is an alpha feature that requires cert-manager.
"""

# ruff: noqa: PLC0415

import ipaddress
import os
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from agentraft_ray._files.private_files import open_private

if TYPE_CHECKING:
    from cryptography import x509

# Ray does not reload certificates, so they must outlast every pod.
_VALIDITY = timedelta(days=3650)
_CLOCK_SKEW = timedelta(days=1)
_AUTHORITY = "CN=AgentRaft Ray authority"


def generate_authority() -> tuple[str, str]:
    """Return the certificate and key of a new certificate authority, in PEM format."""
    from cryptography import x509

    return _issue(_AUTHORITY, x509.BasicConstraints(ca=True, path_length=0), None)


def write_pod_certificate(variables: Mapping[str, str], resolv_conf: str) -> None:
    """Write the files that the `RAY_TLS_*` variables name.

    The certificate covers the pod's address and all Services of its namespace, because KubeRay
    gives the head Service of a RayService a random name. `resolv_conf` supplies the cluster domain.
    """
    from cryptography import x509

    services = f"{variables['POD_NAMESPACE']}.svc."
    domains = {word.rstrip(".") for word in resolv_conf.split() if word.startswith(services)}
    hosts = ["localhost", *(f"*.{domain}" for domain in domains | {f"{services}cluster.local"})]
    addresses = map(ipaddress.ip_address, {variables["POD_IP"], "127.0.0.1", "::1"})
    names = x509.SubjectAlternativeName(
        [*map(x509.DNSName, hosts), *map(x509.IPAddress, addresses)]
    )
    certificate, key = _issue("CN=Ray", names, variables["AUTHORITY_KEY"])
    for name, text in (
        ("RAY_TLS_CA_CERT", variables["AUTHORITY_CERTIFICATE"]),
        ("RAY_TLS_SERVER_CERT", certificate),
        ("RAY_TLS_SERVER_KEY", key),
    ):
        with open_private(Path(variables[name]), "w") as file:
            file.write(text)


def _issue(
    subject: str, extension: x509.ExtensionType, authority_key: str | None
) -> tuple[str, str]:
    """Return a certificate and its new key. Without `authority_key`, it is self-signed."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    signer = (
        key
        if authority_key is None
        else serialization.load_pem_private_key(authority_key.encode(), None)
    )
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(_AUTHORITY),
        subject_name=x509.Name.from_rfc4514_string(subject),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - _CLOCK_SKEW,
        not_valid_after=now + _VALIDITY,
    ).add_extension(extension, critical=authority_key is None)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return builder.sign(signer, hashes.SHA256()).public_bytes(pem).decode(), private.decode()


if __name__ == "__main__":
    write_pod_certificate(os.environ, Path("/etc/resolv.conf").read_text())
