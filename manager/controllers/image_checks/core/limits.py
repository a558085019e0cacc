"""Keeps checks within a registry's rate limit.

Docker Hub allows an address 100 manifest GETs in six hours, and does not count HEAD requests. A GET
is recorded before it is sent, in a row that outlives the services and the leader that caused it.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.principal import Principal
from skep.domain.rows.image_checks import ImageCheck, ManifestFetch, RegistryBackoff, RegistryUsage
from skep.domain.spec.imagename import DOCKER_HUB, registry_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

WINDOW_NS = 6 * 3600 * SECOND_NS
# The rest of Docker Hub's limit is for the pulls of nodes. One deployer can use half of each limit.
HUB_FETCHES_LIMIT, FETCHES_LIMIT = 20, 400
MAX_BACKOFF_NS = 24 * 3600 * SECOND_NS
# Usage outlives services, and a deployer can name any number of registries and credentials.
RECORDS_PER_USER = 50


def _get_user(principal: Principal) -> str:
    return "" if principal.is_admin else principal.user


def _get_usage(view: View, check: ImageCheck) -> RegistryUsage:
    server = registry_of(check.image)
    return view.get(RegistryUsage, server) or RegistryUsage(id=server)


def _without_expired(usage: RegistryUsage, now_ns: int) -> RegistryUsage:
    fetches = tuple(fetch for fetch in usage.fetches if fetch.at_ns > now_ns - WINDOW_NS)
    backoffs = tuple(backoff for backoff in usage.backoffs if backoff.until_ns > now_ns)
    return replace(usage, fetches=fetches, backoffs=backoffs)


def _store(tx: Transaction, usage: RegistryUsage) -> None:
    old = tx.get(RegistryUsage, usage.id)
    if not (usage.fetches or usage.backoffs):
        tx.remove(RegistryUsage, usage.id)
    elif usage != old:
        (tx.create if old is None else tx.update)(usage)


def charge_fetch(tx: Transaction, check: ImageCheck, principal: Principal) -> str:
    """Record a manifest GET that is about to be sent. Return why it must not be sent, or ""."""
    usage = _without_expired(_get_usage(tx, check), tx.now_ns)
    limit = HUB_FETCHES_LIMIT if usage.id == DOCKER_HUB else FETCHES_LIMIT
    user = _get_user(principal)
    has_used_share = user and sum(fetch.user == user for fetch in usage.fetches) >= limit // 2
    if has_used_share or len(usage.fetches) >= limit:
        return f"the comparison is postponed to stay below the rate limit of {usage.id}"
    _store(tx, replace(usage, fetches=(*usage.fetches, ManifestFetch(at_ns=tx.now_ns, user=user))))
    return ""


def record_backoff(
    tx: Transaction, check: ImageCheck, principal: Principal, retry_after_s: int
) -> None:
    """Stop all checks at a registry with the credentials of `check` for a while."""
    usage, name = _without_expired(_get_usage(tx, check), tx.now_ns), check.credentials_name
    until_ns = tx.now_ns + min(retry_after_s * SECOND_NS, MAX_BACKOFF_NS)
    until_ns = max(until_ns, get_backoff_end_ns(tx, check))
    others = (backoff for backoff in usage.backoffs if backoff.credentials_name != name)
    backoff = RegistryBackoff(credentials_name=name, until_ns=until_ns, user=_get_user(principal))
    _store(tx, replace(usage, backoffs=(*others, backoff)))


def get_backoff_end_ns(view: View, check: ImageCheck) -> int:
    """Return the time before which a tag must not be checked, or 0."""
    backoffs = _get_usage(view, check).backoffs
    return sum(row.until_ns for row in backoffs if row.credentials_name == check.credentials_name)


def has_too_many_records(view: View, principal: Principal) -> bool:
    """Return whether a deployer's checks must wait until some of their usage has expired."""
    if not (user := _get_user(principal)):
        return False
    records = sum(
        any(fetch.user == user for fetch in usage.fetches)
        + sum(backoff.user == user for backoff in usage.backoffs)
        for usage in view.all(RegistryUsage)
    )
    return records >= RECORDS_PER_USER


def remove_expired(tx: Transaction, server: str) -> None:
    """Forget the requests and the backoffs that no longer limit a registry's checks."""
    if usage := tx.get(RegistryUsage, server):
        _store(tx, _without_expired(usage, tx.now_ns))
