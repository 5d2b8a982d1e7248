"""Creates authorities and certificates for tests. The keys are elliptic curves, which are created quickly."""

from __future__ import annotations

import ipaddress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import NameOID

KEY_MODE = 0o600

_SIGNS = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


class Authority:
    """Signs certificates. `ca` is the path of its own certificate. All files are in one directory.

    With a `parent`, it is an intermediate CA. `ends` is relative to the present time.
    """

    def __init__(
        self,
        directory: Path,
        name: str = "authority",
        parent: Authority | None = None,
        ends: timedelta = timedelta(days=30),
    ) -> None:
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self._name = name
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        signer = parent or self
        own = signer._builder(self._subject, self._key, timedelta(days=-1), ends).add_extension(
            x509.BasicConstraints(ca=True, path_length=None), critical=True
        )
        own = own.add_extension(_SIGNS, critical=True)
        self.ca = self._write(f"{name}.ca.pem", own.sign(signer._key, hashes.SHA256()).public_bytes(Encoding.PEM))

    def issue(
        self,
        name: str,
        *hosts: str,
        begins: timedelta = timedelta(days=-1),
        ends: timedelta = timedelta(days=30),
        passphrase: bytes = b"",
        usage: x509.ObjectIdentifier | None = None,
    ) -> tuple[str, str]:
        """Create a certificate for these hosts (names or IP addresses). Return its path and that of its private key.

        `begins` and `ends` are relative to the present time. `usage` is the only permitted use; None permits all.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        builder = self._builder(subject, key, begins, ends)
        if hosts:
            builder = builder.add_extension(
                x509.SubjectAlternativeName([_host(host) for host in hosts]), critical=False
            )
        if usage is not None:
            builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        hidden = BestAvailableEncryption(passphrase) if passphrase else NoEncryption()
        return (
            self._write(f"{name}.cert.pem", builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)),
            self._write(f"{name}.key.pem", key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, hidden)),
        )

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, begins: timedelta, ends: timedelta
    ) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        # Python 3.13 and later require the identifiers of both keys.
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + begins)
            .not_valid_after(now + ends)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )

    def _write(self, name: str, content: bytes) -> str:
        path = self._directory / name
        path.unlink(missing_ok=True)
        path.touch(KEY_MODE)
        path.write_bytes(content)
        return str(path)


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text)


__all__ = ["Authority"]
