"""Authorizes changes that take a group apart.

`restrictions` gives each member the restrictions of the others. That alone would let a user remove
or replace the restricted member, such as a VPN or a firewall, while the others keep running.
"""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import group_rules
from skep.manager.workloads.authorization.core.ownership import Owners, denied
from skep.manager.workloads.authorization.core.restrictions import list_restrictions


def check_removals(tx: Transaction, user: User) -> None:
    """Raise CallError if a user removes only a part of a group that the user could not deploy."""
    for _, before, remaining in group_rules.list_changed_stacks(tx):
        for name in sorted(before.keys() - remaining.keys()):
            service = tx.base.named(Service, name)
            partners = [] if service is None else group_rules.list_partners(tx.base, service)
            if service is None or not any(row.name in remaining for row in partners):
                continue
            for restriction in list_restrictions(Owners(tx), user, service):
                raise denied(
                    f"only admins may remove service {name!r} without the rest of its group, "
                    f"because it has {restriction.description}"
                )
