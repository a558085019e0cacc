"""Identities for a local cluster's nodes and for its admin, the user who started it.

They are issued by the cluster's initial CA, which is stored in the cluster's directory.
"""

from __future__ import annotations

import time
from pathlib import Path

from skep.discovery.local import core, home
from skep.domain.base import ClusterId
from skep.domain.identity import Identity, Role
from skep.domain.rows.authority import Authority
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import write_identity
from skep.manager.server.adapters.authority import read_bootstrap_ca, write_bootstrap_ca
from skep.runtime.env import Ids

ADMIN = "admin"


def prepare(cluster_home: home.Home, cluster: core.LocalCluster, ids: Ids) -> None:
    """Issue any missing node and admin identities, creating the CA if needed."""
    missing = [
        node
        for node in cluster.nodes
        if not (cluster_home.node_dir(node) / "identity/cert.pem").exists()
    ]
    if not missing and (cluster_home.identity / "cert.pem").exists():
        return
    cluster_id = ClusterId(cluster.cluster_id)
    cluster_home.identity.mkdir(mode=0o700, parents=True, exist_ok=True)
    issuer = read_bootstrap_ca(cluster_home.identity)
    is_new = issuer is None
    if issuer is None:
        issuer = authority.create_authority(cluster_id, time.time_ns(), ids)
        write_bootstrap_ca(cluster_home.identity, issuer)
    for node in missing:
        role = Role.MANAGER if node.role is core.Role.MANAGER else Role.WORKER
        identity_dir = cluster_home.node_dir(node) / "identity"
        _issue(identity_dir, issuer, Identity(cluster_id=cluster_id, role=role, name=node.node_id))
        if is_new and role is Role.MANAGER:
            write_bootstrap_ca(identity_dir, issuer)
    if not (cluster_home.identity / "cert.pem").exists():
        _issue(
            cluster_home.identity,
            issuer,
            Identity(cluster_id=cluster_id, role=Role.ADMIN, name=ADMIN),
        )


def _issue(directory: Path, issuer: Authority, identity: Identity) -> None:
    key = certificates.new_key()
    issued = authority.issue(issuer, certificates.public_key(key), identity, time.time_ns())
    write_identity(directory, issued, key)
