"""Tests for what the certificate authority signs and rejects."""

from __future__ import annotations

import random
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from skep.domain.base import SECOND_NS, ClusterId
from skep.domain.identity import Identity, Role, manager_host, parse_uri
from skep.errors import Rejected
from skep.identity import authority, certificates
from skep.identity.certificates import DAY_S, Lifetime
from skep.runtime.env import RandomIds

CLUSTER = ClusterId("c1")
NOW_NS = time.time_ns()
IDS = RandomIds(random.Random(1))
KEY = certificates.new_key()
PUBLIC = certificates.public_key(KEY)


def identity(role: Role, name: str = "x") -> Identity:
    return Identity(cluster_id=CLUSTER, role=role, name=name)


def subject_alt_names(certificate: bytes) -> tuple[list[str], list[str]]:
    parsed = x509.load_pem_x509_certificate(certificate)
    alt_names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return (
        alt_names.get_values_for_type(x509.UniformResourceIdentifier),
        alt_names.get_values_for_type(x509.DNSName),
    )


@pytest.mark.slow
@pytest.mark.parametrize("role", list(Role))
def test_certificate_has_identity_uri_and_only_managers_have_dns_name(role: Role) -> None:
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    issued = authority.issue(ca, PUBLIC, identity(role), NOW_NS)
    uris, hosts = subject_alt_names(issued.certificate)
    assert uris == [f"spiffe://c1/{role.value}/x"]
    assert hosts == ([manager_host(CLUSTER)] if role is Role.MANAGER else [])
    caller = certificates.read_caller(issued.certificate)
    assert (caller.identity, caller.expires_at_ns) == (issued.identity, issued.expires_at_ns)
    # Only nodes get a renewal certificate.
    assert bool(issued.renewal) is role.is_node
    parsed = x509.load_pem_x509_certificate(issued.certificate)
    usage = parsed.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    # Nodes that store files present their renewal certificates to each other.
    serves = role.is_node or role in (Role.RENEW_WORKER, Role.RENEW_MANAGER)
    assert (x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in usage) is serves


def test_certificates_never_outlive_their_root() -> None:
    root = certificates.new_root(CLUSTER, NOW_NS, lifetime_s=10 * DAY_S)
    signed = certificates.sign(root, PUBLIC, identity(Role.ADMIN), Lifetime(NOW_NS, 90 * DAY_S))
    remaining_s = (certificates.read_caller(signed).expires_at_ns - NOW_NS) / SECOND_NS
    assert 10 * DAY_S - 2 <= remaining_s <= 10 * DAY_S


@pytest.mark.slow
@pytest.mark.parametrize("role", list(Role))
def test_clock_skew_does_not_invalidate_new_certificates(role: Role) -> None:
    """This holds whether the verifier's clock is behind or the leader's clock is ahead."""
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    ca = authority.with_new_root(ca, NOW_NS, IDS)
    issued = authority.issue(ca, PUBLIC, identity(role), NOW_NS)
    bundle = issued.roots + issued.certificate + issued.renewal + ca.worker_join.certificate
    for certificate in x509.load_pem_x509_certificates(bundle):
        assert certificate.not_valid_before_utc.timestamp() == 0
    # The renewal time is calculated from the time of issue.
    assert issued.starts_at_ns == NOW_NS - certificates.BACKDATING_S * SECOND_NS


def test_node_certificates_last_90_days_and_user_certificates_one_year() -> None:
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    for role, days in ((Role.WORKER, 90), (Role.DEPLOYER, 365)):
        issued = authority.issue(ca, PUBLIC, identity(role), NOW_NS)
        assert round((issued.expires_at_ns - NOW_NS) / SECOND_NS / DAY_S) == days


def public_pem(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n",
        KEY,
        public_pem(ec.generate_private_key(ec.SECP384R1())),
        public_pem(ed25519.Ed25519PrivateKey.generate()),
    ],
)
def test_only_p256_public_keys_are_signed(key: bytes) -> None:
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    with pytest.raises(Rejected, match=r"public key"):
        authority.issue(ca, key, identity(Role.ADMIN), NOW_NS)


def test_token_secret_round_trips_to_its_key() -> None:
    secret = certificates.secret_of(KEY)
    assert len(secret) == 32
    assert certificates.public_key(certificates.key_from_secret(secret)) == PUBLIC
    for invalid in (bytes(32), b"\xff" * 32):
        with pytest.raises(Rejected, match="invalid key secret"):
            certificates.key_from_secret(invalid)


def test_joining_node_finds_root_and_token_certificate() -> None:
    ca, other_ca = (authority.create_authority(CLUSTER, NOW_NS, IDS) for _ in range(2))
    served = x509.load_pem_x509_certificates(ca.served_chain)
    chain = tuple(certificate.public_bytes(serialization.Encoding.DER) for certificate in served)
    pin = certificates.digest(ca.certificate)
    key = certificates.key_from_secret(ca.worker_join.secret)
    public = certificates.public_key(key)
    root, join_certificate = certificates.find_join_certificates(chain, root=pin, public=public)
    assert root == ca.certificate
    assert certificates.read_caller(join_certificate).identity.name == ca.worker_join.id
    with pytest.raises(Rejected, match="a different cluster"):
        certificates.find_join_certificates(
            chain, root=certificates.digest(other_ca.certificate), public=public
        )
    with pytest.raises(Rejected, match="no longer accepts this token"):
        certificates.find_join_certificates(chain, root=pin, public=PUBLIC)
    with pytest.raises(Rejected, match="not a Skep manager"):
        certificates.find_join_certificates((b"nonsense",), root=pin, public=public)


def test_rotating_token_does_not_affect_other_role() -> None:
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    rotated = authority.with_new_join_key(ca, Role.WORKER, Lifetime(NOW_NS, 0), IDS)
    assert rotated.worker_join.id != ca.worker_join.id
    assert rotated.manager_join == ca.manager_join
    assert authority.with_new_join_key(ca, Role.MANAGER, Lifetime(NOW_NS, 0), IDS).worker_join == (
        ca.worker_join
    )


def test_repr_hides_private_keys() -> None:
    ca = authority.create_authority(CLUSTER, NOW_NS, IDS)
    # The first line of a PEM key encodes the algorithm, which certificates also contain. The secret
    # follows it.
    assert ca.key.decode().splitlines()[2][:20] not in repr(ca)
    assert repr(ca.worker_join.secret) not in repr(ca)


@pytest.mark.parametrize(
    "uri",
    [
        "https://c1/admin/x",
        "spiffe://c1/root/x",
        "spiffe://c1/admin/",
        "spiffe://c1/admin/x/y",
        "spiffe://c1/admin/x\n",
        "spiffe:///admin/x",
    ],
)
def test_invalid_identity_uri_is_rejected(uri: str) -> None:
    with pytest.raises(Rejected, match="is not a valid Skep identity"):
        parse_uri(uri)
    assert parse_uri(identity(Role.ADMIN).uri) == identity(Role.ADMIN)
