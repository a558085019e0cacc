"""A manager's configuration, and the rows that the first leader of a cluster writes."""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import ClusterId, NodeId
from skep.domain.rows.authority import Authority
from skep.domain.rows.objects import DEFAULT_SUBNET_PREFIX, Cluster, ProcessUse
from skep.domain.rows.people import FIRST_ADMIN, User, UserRole
from skep.domain.spec.service import DOCKER, PROCESS
from skep.manager.raft.core.members import Members
from skep.manager.store.core.transaction import Transaction


@dataclass(frozen=True)
class ManagerConfig:
    """A manager's identity, and the members that its database is founded with, itself among them.
    With `listen` (an IP) it binds that instead of its own addresses, by which others reach it. The
    fields from `address_pools` to `authority` are settings of a new cluster; see `Cluster`.

    All nodes of a cluster that `is_local` are on one machine, and so is the root's key: its nodes
    don't join, and its first user needs no record of a certificate."""

    cluster_id: ClusterId
    node_id: NodeId
    block: int
    raft_id: int
    founding: Members
    listen: str = ""
    address_pools: tuple[str, ...] = ()
    default_engine: str = PROCESS
    subnet_prefix: int = DEFAULT_SUBNET_PREFIX
    authority: Authority | None = None
    release: str = ""
    is_local: bool = False


def found_cluster(tx: Transaction, config: ManagerConfig) -> None:
    """Create the cluster's row, its first admin and its authority, unless they exist."""
    if tx.get(Cluster, config.cluster_id) is None:
        has_containers = config.default_engine == DOCKER
        tx.create(
            Cluster(
                id=config.cluster_id,
                block=config.block,
                address_pools=config.address_pools,
                default_engine=config.default_engine,
                # Where there are containers, others need no programs of the nodes.
                processes=ProcessUse.ADMINS if has_containers else ProcessUse.DEPLOYERS,
                subnet_prefix=config.subnet_prefix,
            )
        )
    found_users(tx)
    authority = config.authority
    if authority is not None and tx.get(Authority, authority.id) is None:
        tx.create(authority)


def found_users(tx: Transaction) -> None:
    """Create the first admin, whose certificate a new cluster begins with, if there is none."""
    if not any(user.role is UserRole.ADMIN for user in tx.all(User)):
        tx.create(User(id=FIRST_ADMIN, role=UserRole.ADMIN))
