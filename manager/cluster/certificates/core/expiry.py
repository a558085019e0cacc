"""Lists the expiration times of the certificates that the cluster depends on."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.base import SECOND_NS, lookup
from skep.domain.identity import Role
from skep.domain.rows.authority import Authority, Certificate, identity_id, split_pem
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret
from skep.domain.rows.users import User
from skep.errors import Rejected
from skep.identity.certificates import read_validity_ns
from skep.manager.cluster.certificates.core.plan import domains_by_subject, host_owners
from skep.manager.database.store.core.tables import View

EXPIRY_WARNING_NS = 14 * 86_400 * SECOND_NS
# Automatic renewals are due while at least a fifth of the lifetime remains.
EXPIRY_WARNING_FRACTION = 1 / 6

# The subject and the command for each kind. Nodes and the ingress renew automatically.
_DESCRIPTIONS = {
    "ca": ("the cluster's root certificate", "skep ca --rotate"),
    "node": ("the certificate of node {}", "journalctl -u 'skep-*'"),
    "user": ("the certificate of user {}", "skep user rotate {}"),
    "ingress": ("the certificate for {}", "skep ingress ls"),
}


class Expiration(NamedTuple):
    """The validity period of a certificate."""

    kind: str
    """One of "ca", "node", "user" and "ingress"."""
    name: str
    """The name of the node, user or host, or "root" for the CA."""
    expires_at_ns: int
    lifetime_ns: int

    @property
    def subject(self) -> str:
        """A noun phrase, such as "the certificate of user anna"."""
        return _DESCRIPTIONS[self.kind][0].format(self.name)

    @property
    def command(self) -> str:
        """The command that renews the certificate, or shows why it was not renewed."""
        return _DESCRIPTIONS[self.kind][1].format(self.name)

    def is_expiring(self, now_ns: int) -> bool:
        """Return whether the certificate has expired, or should have been renewed by now."""
        warning_ns = min(EXPIRY_WARNING_NS, self.lifetime_ns * EXPIRY_WARNING_FRACTION)
        return self.expires_at_ns - now_ns <= warning_ns


def list_expirations(view: View) -> Iterator[Expiration]:
    """Yield one entry for the CA, and for each node, user and ingress host with a certificate."""
    for authority in tuple(view.all(Authority)):
        if validity := _read_validity(authority.certificate):
            yield Expiration("ca", "root", *validity)
        for node in tuple(view.all(Node)):
            roles = {Role.WORKER: node.runs_tasks, Role.MANAGER: bool(node.control_address)}
            ids = (identity_id(role, node.id) for role, has_role in roles.items() if has_role)
            if times_ns := [row.expires_at_ns for i in ids if (row := view.get(Certificate, i))]:
                lifetime_ns = authority.node_lifetime_s * SECOND_NS
                yield Expiration("node", node.name, min(times_ns), lifetime_ns)
    for user in tuple(view.all(User)):
        if user.expires_at_ns:
            issued = view.get(Certificate, identity_id(user.role.certificate_role, user.id)) or user
            lifetime_ns = max(user.expires_at_ns - issued.updated_at_ns, 0)
            yield Expiration("user", user.id, user.expires_at_ns, lifetime_ns)
    yield from _list_ingress_expirations(view)


def _list_ingress_expirations(view: View) -> Iterator[Expiration]:
    """Yield the certificates that routes use. The others are left to expire."""
    secrets = {
        host: secret
        for secret in sorted(view.all(Secret), key=lambda secret: secret.created_at_ns)
        if (host := lookup(secret.spec.labels, ingress.HOST))
    }
    hosts = set(domains_by_subject(view))
    for host in host_owners(view) if secrets else ():
        subjects = ingress.list_subjects(host)
        hosts.update([name for name in subjects if name in secrets and secrets[name].spec.data][:1])
    for host in sorted(hosts & secrets.keys()):
        if validity := _read_validity(split_pem(secrets[host].spec.data)[0].encode()):
            yield Expiration("ingress", host, *validity)


@functools.lru_cache(maxsize=256)
def _read_validity(chain: bytes) -> tuple[int, int] | None:
    """Return the expiration time and lifetime of a chain's first certificate, if it is valid."""
    try:
        valid_from_ns, expires_at_ns = read_validity_ns(chain)
    except Rejected:
        return None
    return expires_at_ns, expires_at_ns - valid_from_ns
