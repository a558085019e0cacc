"""The cluster's certificate authority (CA), and what its certificates say.

All keys are ECDSA P-256, since gRPC refuses Ed25519 certificates. The CA writes every name itself;
from a request it takes the public key alone. Importing `cryptography` costs 7 MB and 35 ms, so only
functions that need it do so.
"""

from __future__ import annotations

import base64
import datetime
import hashlib
import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from skep.domain.base import SECOND_NS, ClusterId
from skep.domain.identity import Caller, Identity, IssuedIdentity, Role, manager_host, parse_uri
from skep.errors import Rejected

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric.ec import (
        EllipticCurvePrivateKey,
        EllipticCurvePublicKey,
    )
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

DAY_S = 86_400
ROOT_LIFE_S = 20 * 365 * DAY_S
USER_LIFE_S = 365 * DAY_S
# For foreign programs, which may refuse certificates with a long life. Clocks of machines differ,
# and a certificate from the future is refused like an expired one.
BACKDATING_S = 3_600
# Roots, and all that they sign for Skep's own programs, begin before any clock does. Otherwise a
# machine whose clock is behind could reach nobody, and a certificate that a leader issued whose
# clock was ahead would be refused until that time has come.
BEGINNING = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


class KeyPair(NamedTuple):
    """A certificate, and the private key to it; both PEM."""

    certificate: bytes
    key: bytes


class Lifetime(NamedTuple):
    """How long a certificate is valid: from one hour before `wall_ns`, for `life_s` seconds."""

    wall_ns: int
    life_s: float

    def bounds(self) -> tuple[datetime.datetime, datetime.datetime]:
        """Its first and last moment."""
        start = datetime.datetime.fromtimestamp(self.wall_ns / SECOND_NS, datetime.UTC)
        return (
            start - datetime.timedelta(seconds=BACKDATING_S),
            start + datetime.timedelta(seconds=self.life_s),
        )


def new_key() -> bytes:
    """A new private key (PEM, PKCS8)."""
    from cryptography.hazmat.primitives.asymmetric import ec

    return _private_pem(ec.generate_private_key(ec.SECP256R1()))


def key_from_secret(secret: bytes) -> bytes:
    """The private key (PEM) that 32 secret bytes stand for, as a join token carries them."""
    from cryptography.hazmat.primitives.asymmetric import ec

    try:
        return _private_pem(ec.derive_private_key(int.from_bytes(secret, "big"), ec.SECP256R1()))
    except ValueError as error:
        raise Rejected(f"these bytes are no key: {error}") from None


def secret_of(private: bytes) -> bytes:
    """The 32 secret bytes that `key_from_secret` makes this private key (PEM) of."""
    return _private(private).private_numbers().private_value.to_bytes(32, "big")


def public_key(private: bytes) -> bytes:
    """The public key (PEM) to a private one. Raises Rejected."""
    return _public_pem(_private(private).public_key())


def key_digest(public: bytes) -> str:
    """The SHA-256 of a public key (PEM), in hexadecimal digits. Raises Rejected."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    der = _public(public).public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(der).hexdigest()


def new_root(cluster_id: ClusterId, wall_ns: int, life_s: float = ROOT_LIFE_S) -> KeyPair:
    """A new self-signed root certificate."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"skep {cluster_id}")])
    dates = (BEGINNING, Lifetime(wall_ns, life_s).bounds()[1])
    builder = _builder(name, key.public_key(), dates, is_ca=True)
    builder = builder.issuer_name(name)
    return KeyPair(_pem(builder.sign(key, _sha256())), _private_pem(key))


def sign(root: KeyPair, public: bytes, identity: Identity, lifetime: Lifetime) -> bytes:
    """A certificate (PEM) of `identity` for a public key (PEM). Raises Rejected for what is no key.

    Nodes' certificates serve and call, all others only call. It never outlives the root.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer, issuer_key = _certificate(root.certificate), _private(root.key)
    last = lifetime.bounds()[1]
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    if identity.role is Role.MANAGER:
        names.append(x509.DNSName(manager_host(identity.cluster_id)))
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    # Those for renewal are also what nodes that store files show each other.
    if identity.role.is_node or identity.role in (Role.RENEW_WORKER, Role.RENEW_MANAGER):
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, identity.name[:64])])
    dates = (issuer.not_valid_before_utc, min(last, issuer.not_valid_after_utc))
    builder = (
        _builder(subject, _public(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=True)
        .add_extension(_authority_of(issuer), critical=False)
    )
    return _pem(builder.sign(issuer_key, _sha256()))


def sign_server(root: KeyPair, public: bytes, hosts: Iterable[str], lifetime: Lifetime) -> bytes:
    """A certificate (PEM) for a server that foreign clients find by these names and IP addresses.
    It names no identity, so that Skep's own programs accept it for nothing. Raises Rejected for
    what is no key."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer, issuer_key = _certificate(root.certificate), _private(root.key)
    first, last = lifetime.bounds()
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "skep manager")])
    dates = (first, min(last, issuer.not_valid_after_utc))
    builder = (
        _builder(subject, _public(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_authority_of(issuer), critical=False)
    )
    return _pem(builder.sign(issuer_key, _sha256()))


def sign_storage(root: KeyPair, public: bytes, node_id: str) -> bytes:
    """A certificate (PEM) for a node's GlusterFS, valid as long as the root. It names no identity,
    so Skep's own programs accept it for nothing. Raises Rejected for an invalid key."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer = _certificate(root.certificate)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, node_id[:64])])
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    dates = (issuer.not_valid_before_utc, issuer.not_valid_after_utc)
    builder = (
        _builder(subject, _public(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(_authority_of(issuer), critical=False)
    )
    return _pem(builder.sign(_private(root.key), _sha256()))


def issue(
    root: KeyPair, roots: bytes, public: bytes, caller: Identity, at: Lifetime
) -> IssuedIdentity:
    """All that a node or a person needs of the authority for a public key. Raises Rejected."""
    certificate = sign(root, public, caller, at)
    renewal = b""
    if caller.role.is_node:
        role = Role.RENEW_MANAGER if caller.role is Role.MANAGER else Role.RENEW_WORKER
        own = Identity(cluster_id=caller.cluster_id, role=role, name=caller.name)
        renewal = sign(root, public, own, Lifetime(at.wall_ns, ROOT_LIFE_S))
    return IssuedIdentity(
        uri=caller.uri,
        begins_ns=at.wall_ns - BACKDATING_S * SECOND_NS,
        expires_ns=read_caller(certificate).expires_ns,
        certificate=certificate,
        renewal=renewal,
        roots=roots,
    )


def cross_sign(older: KeyPair, newer: bytes) -> bytes:
    """The newer root's key, signed by the older root (PEM). With it in the chain, nodes that trust
    only the older root accept certificates of the newer one."""
    issuer, subject = _certificate(older.certificate), _certificate(newer)
    last = min(subject.not_valid_after_utc, issuer.not_valid_after_utc)
    dates = (subject.not_valid_before_utc, last)
    builder = (
        _builder(subject.subject, subject.public_key(), dates, is_ca=True)
        .issuer_name(issuer.subject)
        .add_extension(_authority_of(issuer), critical=False)
    )
    return _pem(builder.sign(_private(older.key), _sha256()))


def digest(certificate: bytes) -> bytes:
    """The SHA-256 of a certificate (PEM), by which join tokens pin the root."""
    return _certificate(certificate).fingerprint(_sha256())


def find(chain: tuple[bytes, ...], *, root: bytes, public: bytes) -> tuple[bytes, bytes]:
    """Of the certificates (DER) that a manager shows, the root with this digest, and the one for
    this public key; both PEM. Raises Rejected."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        shown = [x509.load_der_x509_certificate(each) for each in chain]
        own = [each for each in shown if _public_pem(each.public_key()) == public]
    except (ValueError, UnsupportedAlgorithm) as error:
        raise Rejected(f"the program at that address is no manager: {error}") from None
    roots = [each for each in shown if each.fingerprint(_sha256()) == root]
    if not roots:
        raise Rejected("the manager belongs to another cluster than the token, or is an impostor")
    if not own:
        raise Rejected("the cluster no longer accepts this token; ask for the current one")
    return _pem(roots[0]), _pem(own[0])


# All workers of a large cluster fit: they come back together when their leader is lost.
@lru_cache(maxsize=16_384)
def read_caller(certificate: bytes) -> Caller:
    """Who a certificate (PEM) is for. Raises Rejected if it is corrupt or names no identity."""
    from cryptography import x509

    parsed = _certificate(certificate)
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        public, expires = _public_pem(parsed.public_key()), parsed.not_valid_after_utc
    except x509.ExtensionNotFound:
        raise Rejected("the certificate names no identity") from None
    except Exception as error:
        # The library parses these parts on first use, and its errors have no common base class.
        raise Rejected(f"the certificate is corrupt: {error}") from None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    if len(uris) != 1:
        raise Rejected("the certificate names no identity, or several")
    return Caller(
        identity=parse_uri(uris[0]),
        serial=f"{parsed.serial_number:x}",
        key=key_digest(public),
        expires_ns=int(expires.timestamp()) * SECOND_NS,
    )


def expires_ns(certificate: bytes) -> int:
    """The wall time until which a certificate (PEM) is valid, in nanoseconds."""
    return int(_certificate(certificate).not_valid_after_utc.timestamp()) * SECOND_NS


class Issuer(NamedTuple):
    """A certificate's subject and its public key; both DER, in base64."""

    subject: str
    public_key: str


@lru_cache(16)
def issuer_of(certificate: bytes) -> Issuer:
    """The issuer, as named by certificates that this one (PEM) has signed."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    parsed = _certificate(certificate)
    key = parsed.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    subject = parsed.subject.public_bytes()
    return Issuer(base64.b64encode(subject).decode(), base64.b64encode(key).decode())


# ------------------------------------------------------------------------------------ PEM and keys


def _certificate(data: bytes) -> x509.Certificate:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificate(data)
    except (ValueError, x509.InvalidVersion) as error:
        raise Rejected(f"this is no certificate: {error}") from None


def _pem(certificate: x509.Certificate) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.PEM)


def _private(data: bytes) -> EllipticCurvePrivateKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        key = load_pem_private_key(data, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise Rejected(f"this is no private key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Rejected("this is no key of the curve P-256")
    return key


def _public(data: bytes) -> EllipticCurvePublicKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    try:
        key = load_pem_public_key(data)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise Rejected(f"this is no public key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Rejected("the public key must be of the curve P-256")
    return key


def _private_pem(key: EllipticCurvePrivateKey) -> bytes:
    from cryptography.hazmat.primitives import serialization

    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _public_pem(key: object) -> bytes:
    from cryptography.hazmat.primitives import serialization

    return key.public_bytes(  # type: ignore[attr-defined,no-any-return]
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def _sha256() -> hashes.SHA256:
    from cryptography.hazmat.primitives import hashes

    return hashes.SHA256()


def _authority_of(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    from cryptography import x509

    found = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(found)


def _builder(
    subject: x509.Name,
    key: CertificatePublicKeyTypes,
    dates: tuple[datetime.datetime, datetime.datetime],
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    """The common part of all certificates; the issuer is still to be added."""
    from cryptography import x509

    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(dates[0])
        .not_valid_after(dates[1])
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )
