"""A manager's configuration, and the initial rows that a cluster's first leader writes."""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.authority import Authority
from skep.domain.rows.objects import DEFAULT_SUBNET_PREFIX, UNNAMED, Cluster, ProcessPolicy
from skep.domain.rows.users import FIRST_ADMIN, User, UserRole
from skep.domain.spec.service import DOCKER, PROCESS
from skep.manager.database.raft.core.members import Members
from skep.manager.database.store.core.transaction import Transaction


@dataclass(frozen=True)
class ManagerConfig:
    """The static configuration of a manager.

    The fields from `address_pools` to `authority` apply only to a new cluster; see `Cluster`.
    """

    cluster_id: ClusterId
    node_id: NodeId
    block: int
    raft_id: int
    initial_members: Members
    """Raft members with which a new database is initialized, including this manager."""
    listen: str = ""
    """IP address to bind instead of the advertised addresses, if set."""
    has_public_address: bool = False
    """Whether the internet may reach an address that the manager binds."""
    cluster_name: str = ""
    """The name to give the cluster if it has none."""
    address_pools: tuple[str, ...] = ()
    default_engine: str = PROCESS
    subnet_prefix: int = DEFAULT_SUBNET_PREFIX
    mesh_mtu: int = 0
    initial_routes: str = ""
    authority: Authority | None = None
    release: str = ""
    is_local: bool = False
    """Whether all nodes and the root key are on one machine. If so, nodes do not join, and the
    first user needs no certificate record.
    """


def bootstrap_cluster(tx: Transaction, config: ManagerConfig) -> None:
    """Create the cluster row, the first admin, and the CA, unless they already exist."""
    if tx.get(Cluster, config.cluster_id) is None:
        has_containers = config.default_engine == DOCKER
        tx.create(
            Cluster(
                id=config.cluster_id,
                block=config.block,
                feature_level=FEATURE_LEVEL,
                address_pools=config.address_pools,
                default_engine=config.default_engine,
                # If containers are available, non-admins do not need to run host processes.
                processes=ProcessPolicy.ADMINS if has_containers else ProcessPolicy.DEPLOYERS,
                subnet_prefix=config.subnet_prefix,
                mesh_mtu=config.mesh_mtu,
                initial_routes=config.initial_routes,
                public_listeners=False,
            )
        )
    cluster = tx.get(Cluster, config.cluster_id)
    if cluster is not None and cluster.name == UNNAMED and config.cluster_name not in ("", UNNAMED):
        tx.update(replace(cluster, name=config.cluster_name))
    bootstrap_users(tx)
    authority = config.authority
    if authority is not None and tx.get(Authority, authority.id) is None:
        tx.create(authority)


def bootstrap_users(tx: Transaction) -> None:
    """Create the first admin if there is none.

    A new cluster starts with this user's certificate.
    """
    if not any(user.role is UserRole.ADMIN for user in tx.all(User)):
        tx.create(User(id=FIRST_ADMIN, role=UserRole.ADMIN))
