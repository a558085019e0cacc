"""X.509 primitives for the cluster's certificate authority (CA).

All keys are ECDSA P-256, because gRPC rejects Ed25519 certificates. The CA sets every name itself
and takes only the public key from a request. Importing `cryptography` costs 7 MB and 35 ms, so it
is imported inside the functions that need it.
"""

from __future__ import annotations

import base64
import datetime
import hashlib
import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from skep.domain.base import SECOND_NS, ClusterId, Record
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
# Certificates for external clients, which may reject long lifetimes, are backdated by this much.
# Clocks differ between machines, and a certificate that is not yet valid is rejected.
BACKDATING_S = 3_600
# Roots, and the certificates for Skep's components, are valid from the Unix epoch. Otherwise a
# machine with a slow clock could not connect to anything, and a certificate issued by a leader with
# a fast clock would be rejected until that time arrived.
EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


class KeyPair(Record, frozen=True):
    """A certificate and its private key, both in PEM."""

    certificate: bytes
    key: bytes


class Lifetime(NamedTuple):
    """A certificate validity period, from one hour before `wall_ns` until `lifetime_s` seconds
    after it.
    """

    wall_ns: int
    lifetime_s: float

    def bounds(self) -> tuple[datetime.datetime, datetime.datetime]:
        """Return the start and end of the validity period."""
        start = datetime.datetime.fromtimestamp(self.wall_ns / SECOND_NS, datetime.UTC)
        return (
            start - datetime.timedelta(seconds=BACKDATING_S),
            start + datetime.timedelta(seconds=self.lifetime_s),
        )


def new_key() -> bytes:
    """Generate a private key in PKCS #8 PEM."""
    from cryptography.hazmat.primitives.asymmetric import ec

    return _private_pem(ec.generate_private_key(ec.SECP256R1()))


def key_from_secret(secret: bytes) -> bytes:
    """Derive a PEM private key from the 32-byte secret in a join token."""
    from cryptography.hazmat.primitives.asymmetric import ec

    try:
        return _private_pem(ec.derive_private_key(int.from_bytes(secret, "big"), ec.SECP256R1()))
    except ValueError as error:
        raise Rejected(f"invalid key secret: {error}") from None


def secret_of(private: bytes) -> bytes:
    """Return the 32-byte secret of a PEM private key. This is the inverse of `key_from_secret`."""
    return _load_private_key(private).private_numbers().private_value.to_bytes(32, "big")


def public_key(private: bytes) -> bytes:
    """Return the PEM public key for a private key. Raise Rejected if the key is invalid."""
    return _public_pem(_load_private_key(private).public_key())


def key_digest(public: bytes) -> str:
    """Return the hex SHA-256 digest of a PEM public key. Raise Rejected if the key is invalid."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    der = _load_public_key(public).public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(der).hexdigest()


def new_root(cluster_id: ClusterId, wall_ns: int, lifetime_s: float = ROOT_LIFE_S) -> KeyPair:
    """Generate a self-signed root certificate and its key."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"skep {cluster_id}")])
    dates = (EPOCH, Lifetime(wall_ns, lifetime_s).bounds()[1])
    builder = _builder(name, key.public_key(), dates, is_ca=True)
    builder = builder.issuer_name(name)
    return KeyPair(_pem(builder.sign(key, _sha256())), _private_pem(key))


def sign(root: KeyPair, public: bytes, identity: Identity, lifetime: Lifetime) -> bytes:
    """Sign a PEM certificate that binds `identity` to a PEM public key.

    Node certificates are valid for both servers and clients, and user certificates only for
    clients. A certificate never outlives the root.

    Raises:
        Rejected: The public key is invalid.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer, issuer_key = _load_certificate(root.certificate), _load_private_key(root.key)
    not_after = lifetime.bounds()[1]
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    if identity.role is Role.MANAGER:
        names.append(x509.DNSName(manager_host(identity.cluster_id)))
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    # Storage nodes also present their renewal certificates to each other.
    if identity.role.is_node or identity.role in (Role.RENEW_WORKER, Role.RENEW_MANAGER):
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, identity.name[:64])])
    dates = (issuer.not_valid_before_utc, min(not_after, issuer.not_valid_after_utc))
    builder = (
        _builder(subject, _load_public_key(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=True)
        .add_extension(_authority_key_id(issuer), critical=False)
    )
    return _pem(builder.sign(issuer_key, _sha256()))


def sign_server(root: KeyPair, public: bytes, hosts: Iterable[str], lifetime: Lifetime) -> bytes:
    """Sign a PEM certificate for a server that external clients reach at `hosts`.

    The certificate contains no identity, so Skep's components never accept it.

    Raises:
        Rejected: The public key is invalid.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer, issuer_key = _load_certificate(root.certificate), _load_private_key(root.key)
    not_before, not_after = lifetime.bounds()
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "skep manager")])
    dates = (not_before, min(not_after, issuer.not_valid_after_utc))
    builder = (
        _builder(subject, _load_public_key(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_authority_key_id(issuer), critical=False)
    )
    return _pem(builder.sign(issuer_key, _sha256()))


def sign_storage(root: KeyPair, public: bytes, node_id: str) -> bytes:
    """Sign a PEM certificate for a node's GlusterFS, valid for as long as the root.

    The certificate contains no identity, so Skep's components never accept it.

    Raises:
        Rejected: The public key is invalid.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    issuer = _load_certificate(root.certificate)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, node_id[:64])])
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    dates = (issuer.not_valid_before_utc, issuer.not_valid_after_utc)
    builder = (
        _builder(subject, _load_public_key(public), dates, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(_authority_key_id(issuer), critical=False)
    )
    return _pem(builder.sign(_load_private_key(root.key), _sha256()))


def issue(
    root: KeyPair, roots: bytes, public: bytes, identity: Identity, lifetime: Lifetime
) -> IssuedIdentity:
    """Issue the certificates that a node or user needs. Raise Rejected if the key is invalid."""
    certificate = sign(root, public, identity, lifetime)
    renewal = b""
    if identity.role.is_node:
        role = Role.RENEW_MANAGER if identity.role is Role.MANAGER else Role.RENEW_WORKER
        renewal_identity = Identity(cluster_id=identity.cluster_id, role=role, name=identity.name)
        renewal = sign(root, public, renewal_identity, Lifetime(lifetime.wall_ns, ROOT_LIFE_S))
    return IssuedIdentity(
        uri=identity.uri,
        starts_at_ns=lifetime.wall_ns - BACKDATING_S * SECOND_NS,
        expires_at_ns=read_caller(certificate).expires_at_ns,
        certificate=certificate,
        renewal=renewal,
        roots=roots,
    )


def cross_sign(older: KeyPair, newer: bytes) -> bytes:
    """Sign the new root's key with the old root, and return the certificate as PEM.

    With this certificate in the chain, nodes that trust only the old root accept certificates
    issued by the new one.
    """
    issuer, subject = _load_certificate(older.certificate), _load_certificate(newer)
    not_after = min(subject.not_valid_after_utc, issuer.not_valid_after_utc)
    dates = (subject.not_valid_before_utc, not_after)
    builder = (
        _builder(subject.subject, subject.public_key(), dates, is_ca=True)
        .issuer_name(issuer.subject)
        .add_extension(_authority_key_id(issuer), critical=False)
    )
    return _pem(builder.sign(_load_private_key(older.key), _sha256()))


def digest(certificate: bytes) -> bytes:
    """Return the SHA-256 fingerprint of a PEM certificate. Join tokens use it to pin the root."""
    return _load_certificate(certificate).fingerprint(_sha256())


def find_join_certificates(
    chain: tuple[bytes, ...], *, root: bytes, public: bytes
) -> tuple[bytes, bytes]:
    """Find the root and the join certificate in the chain that a manager presents.

    Args:
        chain: The presented certificates, in DER.
        root: SHA-256 fingerprint of the root certificate.
        public: PEM public key of the join certificate.

    Returns:
        The root certificate and the join certificate, both in PEM.

    Raises:
        Rejected: The chain is invalid, or either certificate is missing.
    """
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        certificates = [x509.load_der_x509_certificate(cert) for cert in chain]
        join_certificates = [
            cert for cert in certificates if _public_pem(cert.public_key()) == public
        ]
    except (ValueError, UnsupportedAlgorithm) as error:
        raise Rejected(f"the server at that address is not a Skep manager: {error}") from None
    roots = [cert for cert in certificates if cert.fingerprint(_sha256()) == root]
    if not roots:
        raise Rejected(
            "the manager's root CA does not match the token: it belongs to a different cluster or "
            "is an impostor"
        )
    if not join_certificates:
        raise Rejected(
            "the cluster no longer accepts this token, which has expired or was rotated; to get "
            "the current one, run 'skep join-token worker' (or 'manager') on a manager"
        )
    return _pem(roots[0]), _pem(join_certificates[0])


# The cache is large enough for all workers of a large cluster, which reconnect at once when the
# leader fails.
@lru_cache(maxsize=16_384)
def read_caller(certificate: bytes) -> Caller:
    """Return the caller that a PEM certificate identifies.

    Raises:
        Rejected: The certificate is corrupt or does not contain exactly one identity.
    """
    from cryptography import x509

    parsed = _load_certificate(certificate)
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        public, expires = _public_pem(parsed.public_key()), parsed.not_valid_after_utc
    except x509.ExtensionNotFound:
        raise Rejected("the certificate does not contain an identity") from None
    except Exception as error:
        # The library parses these parts on first use, and its errors have no common base class.
        raise Rejected(f"the certificate is corrupt: {error}") from None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    if len(uris) != 1:
        raise Rejected("the certificate must contain exactly one identity")
    return Caller(
        identity=parse_uri(uris[0]),
        serial=f"{parsed.serial_number:x}",
        key=key_digest(public),
        expires_at_ns=int(expires.timestamp()) * SECOND_NS,
    )


def read_expires_at_ns(certificate: bytes) -> int:
    """Return the expiration time of a PEM certificate as a Unix timestamp in nanoseconds."""
    return int(_load_certificate(certificate).not_valid_after_utc.timestamp()) * SECOND_NS


def read_validity_ns(certificate: bytes) -> tuple[int, int]:
    """Return the start and end of a PEM certificate's validity. Raise Rejected if it is invalid."""
    parsed = _load_certificate(certificate)
    start, end = parsed.not_valid_before_utc, parsed.not_valid_after_utc
    return int(start.timestamp()) * SECOND_NS, int(end.timestamp()) * SECOND_NS


class Issuer(Record, frozen=True):
    """A certificate's subject and public key, both as base64-encoded DER."""

    subject: str
    public_key: str


@lru_cache(16)
def issuer_of(certificate: bytes) -> Issuer:
    """Return the `Issuer` fields of a PEM CA certificate."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    parsed = _load_certificate(certificate)
    key = parsed.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    subject = parsed.subject.public_bytes()
    return Issuer(base64.b64encode(subject).decode(), base64.b64encode(key).decode())


# ------------------------------------------------------------------------------------ PEM and keys


def _load_certificate(data: bytes) -> x509.Certificate:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificate(data)
    except (ValueError, x509.InvalidVersion) as error:
        raise Rejected(f"invalid certificate: {error}") from None


def _pem(certificate: x509.Certificate) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.PEM)


def _load_private_key(data: bytes) -> EllipticCurvePrivateKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        key = load_pem_private_key(data, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise Rejected(f"invalid private key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Rejected("the private key must use the P-256 curve")
    return key


def _load_public_key(data: bytes) -> EllipticCurvePublicKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    try:
        key = load_pem_public_key(data)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise Rejected(f"invalid public key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Rejected("the public key must use the P-256 curve")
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


def _authority_key_id(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    from cryptography import x509

    key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id)


def _builder(
    subject: x509.Name,
    key: CertificatePublicKeyTypes,
    dates: tuple[datetime.datetime, datetime.datetime],
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    """Return a builder with the fields common to all certificates. The caller sets the issuer."""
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
