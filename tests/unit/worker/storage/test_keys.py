"""What GlusterFS presents while the cluster's root certificate is exchanged."""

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
from skep.worker.storage.adapters.keys import OwnKeys, write_keys

CLUSTER = ClusterId("c1")


def context(side: ssl._SSLMethod, trusted: Path, own: Path) -> ssl.SSLContext:
    """As GlusterFS' own: both sides show a certificate, and neither looks at host names."""
    made = ssl.SSLContext(side)
    made.check_hostname = False
    made.verify_mode = ssl.CERT_REQUIRED
    made.load_verify_locations(trusted / "glusterfs.ca")
    made.load_cert_chain(own / "glusterfs.pem", own / "glusterfs.key")
    return made


def connect(client: Path, server: Path) -> None:
    """Raises SSLError if one of them refuses the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        context(ssl.PROTOCOL_TLS_CLIENT, client, client).wrap_bio(back, there),
        context(ssl.PROTOCOL_TLS_SERVER, server, server).wrap_bio(there, back, server_side=True),
    )
    for _ in range(3):
        for end in ends:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    assert ends[1].getpeercert()


def test_nodes_know_each_other_during_an_exchange_of_the_root(tmp_path: Path) -> None:
    ids, now_ns = RandomIds(Random("keys")), time.time_ns()
    first = authority.found(CLUSTER, now_ns, ids)
    second = authority.with_new_root(first, now_ns, ids)
    old, new = tmp_path / "n1", tmp_path / "n2"
    for folder, of in ((old, first), (new, second)):
        key = certificates.new_key()
        who = Identity(cluster_id=CLUSTER, role=Role.WORKER, name=folder.name)
        issued = authority.issue(of, certificates.public_key(key), who, now_ns)
        write_identity(folder / "identity", issued, key)
        write_keys(folder / "identity", folder)
    connect(old, new)
    connect(new, old)


def test_a_confined_glusterfs_has_a_key_that_is_no_identity(tmp_path: Path) -> None:
    ids, now_ns = RandomIds(Random("keys")), time.time_ns()
    first = authority.found(CLUSTER, now_ns, ids)
    identity, own, key = tmp_path / "identity", tmp_path / "keys", certificates.new_key()
    who = Identity(cluster_id=CLUSTER, role=Role.WORKER, name="n1")
    issued = authority.issue(first, certificates.public_key(key), who, now_ns)
    write_identity(identity, issued, key)
    write_keys(identity, tmp_path)
    keys = OwnKeys(identity, own, os.getuid())
    # The response of a manager of release 0.2.0.
    keys.accept(issued)
    assert keys.are_nodes
    assert not keys.key_to_certify()

    keys = OwnKeys(identity, own, os.getuid())
    for issuer in (first, authority.with_new_root(first, now_ns, ids)):
        issued = authority.issue(issuer, certificates.public_key(key), who, now_ns)
        write_identity(identity, issued)
        chain = authority.issue_storage(issuer, keys.key_to_certify(), who.name)
        keys.accept(replace(issued, storage=chain))
        assert not keys.key_to_certify()
        assert (own / "glusterfs.key").read_bytes() != key
        # With an unconfined node that knows only the first root.
        connect(own, tmp_path)
        connect(tmp_path, own)
        with pytest.raises(Rejected, match="names no identity"):
            certificates.read_caller(chain)
