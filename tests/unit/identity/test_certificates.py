"""What the certificate authority signs, and what it refuses."""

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


def names(certificate: bytes) -> tuple[list[str], list[str]]:
    parsed = x509.load_pem_x509_certificate(certificate)
    found = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return (
        found.get_values_for_type(x509.UniformResourceIdentifier),
        found.get_values_for_type(x509.DNSName),
    )


@pytest.mark.parametrize("role", list(Role))
def test_a_certificate_says_whose_it_is_and_managers_alone_have_their_host(role: Role) -> None:
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    issued = authority.issue(found, PUBLIC, identity(role), NOW_NS)
    uris, hosts = names(issued.certificate)
    assert uris == [f"spiffe://c1/{role.value}/x"]
    assert hosts == ([manager_host(CLUSTER)] if role is Role.MANAGER else [])
    caller = certificates.read_caller(issued.certificate)
    assert (caller.identity, caller.expires_at_ns) == (issued.identity, issued.expires_at_ns)
    # Only nodes serve, and only they have something to renew with.
    assert bool(issued.renewal) is role.is_node
    parsed = x509.load_pem_x509_certificate(issued.certificate)
    usage = parsed.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    # Nodes that store files show each other the certificates for renewal.
    serves = role.is_node or role in (Role.RENEW_WORKER, Role.RENEW_MANAGER)
    assert (x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in usage) is serves


def test_certificates_never_outlive_their_root() -> None:
    root = certificates.new_root(CLUSTER, NOW_NS, life_s=10 * DAY_S)
    signed = certificates.sign(root, PUBLIC, identity(Role.ADMIN), Lifetime(NOW_NS, 90 * DAY_S))
    left_s = (certificates.read_caller(signed).expires_at_ns - NOW_NS) / SECOND_NS
    assert 10 * DAY_S - 2 <= left_s <= 10 * DAY_S


@pytest.mark.parametrize("role", list(Role))
def test_a_clock_that_is_behind_refuses_no_certificate(role: Role) -> None:
    """Neither that of the machine that checks, nor that of others than a leader who is ahead."""
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    found = authority.with_new_root(found, NOW_NS, IDS)
    issued = authority.issue(found, PUBLIC, identity(role), NOW_NS)
    shown = issued.roots + issued.certificate + issued.renewal + found.worker_join.certificate
    for each in x509.load_pem_x509_certificates(shown):
        assert each.not_valid_before_utc.timestamp() == 0
    # Renewal counts from the time of issue.
    assert issued.starts_at_ns == NOW_NS - certificates.BACKDATING_S * SECOND_NS


def test_nodes_have_ninety_days_and_people_a_year() -> None:
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    for role, days in ((Role.WORKER, 90), (Role.DEPLOYER, 365)):
        issued = authority.issue(found, PUBLIC, identity(role), NOW_NS)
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
def test_only_public_keys_of_the_curve_are_signed(key: bytes) -> None:
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    with pytest.raises(Rejected, match=r"public key"):
        authority.issue(found, key, identity(Role.ADMIN), NOW_NS)


def test_a_token_s_secret_stands_for_its_key() -> None:
    secret = certificates.secret_of(KEY)
    assert len(secret) == 32
    assert certificates.public_key(certificates.key_from_secret(secret)) == PUBLIC
    for nothing in (bytes(32), b"\xff" * 32):
        with pytest.raises(Rejected, match="invalid key secret"):
            certificates.key_from_secret(nothing)


def test_a_node_that_joins_finds_the_root_and_its_token_s_certificate() -> None:
    found, other = (authority.create_authority(CLUSTER, NOW_NS, IDS) for _ in range(2))
    shown = x509.load_pem_x509_certificates(found.served_chain)
    chain = tuple(each.public_bytes(serialization.Encoding.DER) for each in shown)
    pin = certificates.digest(found.certificate)
    key = certificates.key_from_secret(found.worker_join.secret)
    public = certificates.public_key(key)
    root, own = certificates.find_join_certificates(chain, root=pin, public=public)
    assert root == found.certificate
    assert certificates.read_caller(own).identity.name == found.worker_join.id
    with pytest.raises(Rejected, match="a different cluster"):
        certificates.find_join_certificates(
            chain, root=certificates.digest(other.certificate), public=public
        )
    with pytest.raises(Rejected, match="no longer accepts this token"):
        certificates.find_join_certificates(chain, root=pin, public=PUBLIC)
    with pytest.raises(Rejected, match="not a Skep manager"):
        certificates.find_join_certificates((b"nonsense",), root=pin, public=public)


def test_a_new_token_leaves_the_other_role_s_alone() -> None:
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    newer = authority.with_new_join_key(found, Role.WORKER, Lifetime(NOW_NS, 0), IDS)
    assert newer.worker_join.id != found.worker_join.id
    assert newer.manager_join == found.manager_join
    assert authority.with_new_join_key(
        found, Role.MANAGER, Lifetime(NOW_NS, 0), IDS
    ).worker_join == (found.worker_join)


def test_keys_are_in_no_log() -> None:
    found = authority.create_authority(CLUSTER, NOW_NS, IDS)
    # The first line of a key in PEM is the algorithm, as in every certificate; the secret follows.
    assert found.key.decode().splitlines()[2][:20] not in repr(found)
    assert repr(found.worker_join.secret) not in repr(found)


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
def test_other_uris_name_nobody(uri: str) -> None:
    with pytest.raises(Rejected, match="is not a valid Skep identity"):
        parse_uri(uri)
    assert parse_uri(identity(Role.ADMIN).uri) == identity(Role.ADMIN)
