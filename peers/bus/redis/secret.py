"""One secret of a run, from which every host derives the same run key, Redis password and TLS certificate. No I/O.

The certificate is self-signed, and both ends of a connection present it and trust no other. So each end proves that it
has the secret before the password is sent. Ed25519 signatures are deterministic, so all hosts get the same bytes. The
certificate names no host and never expires, so neither addresses nor clocks matter.
"""

import datetime
import functools
import hashlib
import hmac
import os

# The Redis user of all workers.
USER = "degan"


class RunSecret:
    """The credentials that follow from a text.

    Attributes:
        run_key: 32 bytes that encrypt the run's messages.
        password: that of `USER`.
    """

    def __init__(self, text: str):
        # Anybody can fetch a server's certificate, so each guess of the text must be slow.
        self._root = hashlib.scrypt(os.fsencode(text), salt=b"degan run secret", n=2**14, r=8, p=1, dklen=32)
        self.run_key = self.derive("run key")
        self.password = self.derive("password").hex()

    def derive(self, purpose: str) -> bytes:
        """Return 32 bytes that reveal nothing about those for another purpose."""
        return hmac.digest(self._root, purpose.encode(), "sha256")

    @functools.cached_property
    def pem(self) -> str:
        """The certificate, followed by its private key."""
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

        key = Ed25519PrivateKey.from_private_bytes(self.derive("certificate"))
        name = x509.Name.from_rfc4514_string("CN=degan")
        period = datetime.datetime(2000, 1, 1), datetime.datetime(9999, 12, 31)
        certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *period).sign(key, None)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return (certificate.public_bytes(Encoding.PEM) + private).decode()
