"""Tests for the certificates that GlusterFS presents during root CA rotation."""

from __future__ import annotations

import contextlib
import os
import ssl
import time
from pathlib import Path
from random import Random

import pytest

from skep.domain.base import ClusterId, replace
from skep.domain.identity import Identity, Role
from skep.errors import Rejected
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import write_identity
from skep.runtime.env import RandomIds
from skep.worker.storage.adapters.confined import GlusterKeys, write_keys

CLUSTER = ClusterId("c1")


def context(side: ssl._SSLMethod, trusted: Path, key_directory: Path) -> ssl.SSLContext:
    """Return a context like GlusterFS's: mutual TLS without hostname verification."""
    ssl_context = ssl.SSLContext(side)
    ssl_context.check_hostname = False
    ssl_context.verify_mode = ssl.CERT_REQUIRED
    ssl_context.load_verify_locations(trusted / "glusterfs.ca")
    ssl_context.load_cert_chain(key_directory / "glusterfs.pem", key_directory / "glusterfs.key")
    return ssl_context


def connect(client: Path, server: Path) -> None:
    """Perform a TLS handshake, raising SSLError if either side rejects the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        context(ssl.PROTOCOL_TLS_CLIENT, client, client).wrap_bio(to_client, to_server),
        context(ssl.PROTOCOL_TLS_SERVER, server, server).wrap_bio(
            to_server, to_client, server_side=True
        ),
    )
    for _ in range(3):
        for end in ends:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    assert ends[1].getpeercert()


def test_nodes_trust_each_other_during_root_rotation(tmp_path: Path) -> None:
    ids, now_ns = RandomIds(Random("keys")), time.time_ns()
    first = authority.create_authority(CLUSTER, now_ns, ids)
    second = authority.with_new_root(first, now_ns, ids)
    old, new = tmp_path / "n1", tmp_path / "n2"
    for directory, issuer in ((old, first), (new, second)):
        key = certificates.new_key()
        identity = Identity(cluster_id=CLUSTER, role=Role.WORKER, name=directory.name)
        issued = authority.issue(issuer, certificates.public_key(key), identity, now_ns)
        write_identity(directory / "identity", issued, key)
        write_keys(directory / "identity", directory)
    connect(old, new)
    connect(new, old)


def test_confined_glusterfs_key_is_not_a_node_identity(tmp_path: Path) -> None:
    ids, now_ns = RandomIds(Random("keys")), time.time_ns()
    first = authority.create_authority(CLUSTER, now_ns, ids)
    identity, key_directory, key = tmp_path / "identity", tmp_path / "keys", certificates.new_key()
    subject = Identity(cluster_id=CLUSTER, role=Role.WORKER, name="n1")
    issued = authority.issue(first, certificates.public_key(key), subject, now_ns)
    write_identity(identity, issued, key)
    write_keys(identity, tmp_path)
    keys = GlusterKeys(identity, key_directory, os.getuid())
    for issuer in (first, authority.with_new_root(first, now_ns, ids)):
        issued = authority.issue(issuer, certificates.public_key(key), subject, now_ns)
        write_identity(identity, issued)
        chain = authority.issue_storage(issuer, keys.key_to_certify(), subject.name)
        keys.accept(replace(issued, storage=chain))
        assert not keys.key_to_certify()
        assert (key_directory / "glusterfs.key").read_bytes() != key
        # Connect to an unconfined node that trusts only the first root.
        connect(key_directory, tmp_path)
        connect(tmp_path, key_directory)
        with pytest.raises(Rejected, match="does not contain an identity"):
            certificates.read_caller(chain)
