"""A private certificate authority, and the certificates that it issues for the workers and hosts of a run."""

import datetime
import ipaddress
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

# The tolerated clock skew between two hosts.
CLOCK_SKEW = datetime.timedelta(days=1)
LOCAL_NAMES = ("localhost", "127.0.0.1")


class Authority:
    """One CA, with its key in memory.

    Args:
        name: the CA's common name.
        now: the start of the validity period, with a time zone.

    Attributes:
        certificate, key: the CA's certificate and private key, in PEM format.
        until: the end of validity of all certificates.
    """

    def __init__(self, name: str, days: int, now: datetime.datetime):
        self._valid_from = now - CLOCK_SKEW
        self.until = now + datetime.timedelta(days=days)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _x509_name(name)
        usage = {"key_cert_sign": True, "crl_sign": True}
        signed = (
            self._builder(self._name, self._key)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(**usage), critical=True)
            .sign(self._key, hashes.SHA256())
        )
        self.certificate, self.key = signed.public_bytes(serialization.Encoding.PEM), _pem(self._key)

    @classmethod
    def load(cls, certificate: bytes, key: bytes, days: int, now: datetime.datetime) -> Authority:
        """Load a CA from PEM data. Its next certificates are valid for `days` from `now`."""
        authority = cls.__new__(cls)
        authority._valid_from = now - CLOCK_SKEW
        authority.until = now + datetime.timedelta(days=days)
        loaded = serialization.load_pem_private_key(key, None)
        assert isinstance(loaded, ec.EllipticCurvePrivateKey), "this module creates only EC keys"
        authority._key = loaded
        authority._name = x509.load_pem_x509_certificate(certificate).subject
        authority.certificate = certificate
        authority.key = key
        return authority

    def issue(self, name: str, hosts: Sequence[str]) -> tuple[bytes, bytes]:
        """Issue a certificate for a client, and for a server on these hosts. Returns it and its key as PEM.

        Args:
            hosts: names or addresses; a local host adds all names of this machine. Empty for a client only.

        Raises:
            ValueError: an invalid host name.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        names = list(dict.fromkeys([*hosts, *(LOCAL_NAMES if any(map(is_local, hosts)) else ())]))
        usages = [*([ExtendedKeyUsageOID.SERVER_AUTH] if hosts else []), ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            self._builder(_x509_name(name), key)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(digital_signature=True), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_general_name, names)), critical=False)
        signed = builder.sign(self._key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM), _pem(key)

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._valid_from)
            .not_valid_after(self.until)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )


def matches_host(certificate: bytes, host: str) -> bool:
    """Whether a server's PEM certificate names a host. Raises ValueError if either is invalid."""
    names = x509.load_pem_x509_certificate(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return _general_name(host) in names.value


def is_local(host: str) -> bool:
    """Whether a host name or address always means this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode())


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _key_usage(**used: bool) -> x509.KeyUsage:
    names = (
        *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
        *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
    )
    return x509.KeyUsage(**{name: used.get(name, False) for name in names})


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
