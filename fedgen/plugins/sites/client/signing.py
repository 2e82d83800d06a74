"""The server's signatures of requests. Without them, any local user of the SuperLink could query the sites.

The server signs with the key of its TLS certificate, which only its user can read, and sends the certificate along. A
site trusts it as it does in a TLS connection. A signature holds for one run on the SuperLink and one site.
"""

import ipaddress
import json
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from fedgen.errors import SettingError
from fedgen.plugins.sites.client.keys import read_certificate

ALGORITHM = ec.ECDSA(hashes.SHA256())


def signed_content(run: int, node: int, body_digest: str, details: str) -> bytes:
    """Return what the signature of a request covers. Its heading keeps it apart from a TLS handshake."""
    return json.dumps(["fedgen request", run, node, body_digest, details]).encode()


def digest_of(body: bytes) -> str:
    return sha256(body).hexdigest()


@dataclass(frozen=True)
class Signer:
    """The server's private key, and its certificate in PEM format."""

    key: ec.EllipticCurvePrivateKey
    certificate: bytes

    @classmethod
    def read(cls, key: Path, certificate: Path) -> Signer:
        try:
            private = load_pem_private_key(key.read_bytes(), None)
        except OSError, ValueError, TypeError, UnsupportedAlgorithm:
            private = None
        if not isinstance(private, ec.EllipticCurvePrivateKey):
            raise SettingError(
                f"{key} cannot be read as the key that `fedgen sites init` wrote, with which the server signs its "
                "requests; keep it there, and start runs as its owner"
            )
        return cls(private, read_certificate(certificate))

    def sign(self, content: bytes) -> list[bytes]:
        return [self.key.sign(content, ALGORITHM), self.certificate]


def is_signed(content: bytes, signature: object, root: bytes, address: str) -> bool:
    """Return whether `signature` is from `Signer.sign`, with a certificate of the authority `root` for HOST:PORT."""
    if not isinstance(signature, list):
        return False
    host = address.rpartition(":")[0].strip("[]")
    try:
        value, pem = signature
        certificate, *intermediates = x509.load_pem_x509_certificates(pem)
        policy = PolicyBuilder().store(Store(x509.load_pem_x509_certificates(root)))
        policy.build_server_verifier(general_name(host)).verify(certificate, intermediates)
        key = certificate.public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(value, content, ALGORITHM)
    except InvalidSignature, VerificationError, UnsupportedAlgorithm, TypeError, ValueError:
        return False
    return True


def check_host(host: str, root: x509.Certificate) -> None:
    """Raise SettingError for a host that `is_signed` cannot verify, although TLS may accept it."""
    try:
        PolicyBuilder().store(Store([root])).build_server_verifier(general_name(host))
    except ValueError as error:
        raise SettingError(
            f"--host {host!r}: sites would accept no signature under this name; give an IP address, or a host name of "
            "ASCII letters, digits, hyphens and dots, without a port"
        ) from error


def general_name(host: str) -> x509.DNSName | x509.IPAddress:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
