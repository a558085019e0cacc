"""Limits the number of metric series that each account's routes occupy in the ingress router.

Traefik keeps a histogram for every combination of route, method, protocol and status code, and has
no setting that limits them. It deletes series only when their router or service leaves its
configuration. netproxy has already added their counts to its totals, so it can **reset** a
service's series without losing data, by giving its routers and load balancers new names. If that
does not help, it also **suspends** the service's metrics.

A request that outlives its route recreates a series, which Traefik would never delete. Such names
are **purged**: they are added to one configuration, and removed from the next.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import ServiceId
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.metric_accounts import is_preview_account
from skep.netproxy.router.core.scrape import GENERATION_MARK, Scrape

# A series, with its histogram and counters, takes 3 to 5 KB of the metrics page. A typical service
# has 10 to 50 of them, and a canary release ten times as many.
SERIES_LIMIT, PREVIEW_SERIES_LIMIT = 4000, 1000
# More status codes than HTTP defines. Clients cannot cause them without the application's help.
CODES_LIMIT = 64
# Series that return within this time are in constant use, so another reset would not help.
REGROWTH_S = 15.0
SUSPENSION_S = 600.0
# When all of an account's metrics are suspended, this many services that depend on them are exempt.
EXEMPT_LIMIT = 10
# A service depends on its metrics if its counters were requested within this time.
DEPENDENCY_S = 60.0
# A purge reloads the router's configuration twice, so a few stale series are tolerated.
STALE_LIMIT, PURGE_PERIOD_S, PURGED_NAMES_LIMIT = 100, 15.0, 2000
# The router applies a configuration within this time. If it does not, the purge is repeated.
PURGE_S = 1.0

_SERIES = re.compile(r'code="(\d+)".*?,(router|service)="([^"]*)@swarm"')
_OWNER = re.compile(rf"-([^-{GENERATION_MARK}]+(?:{GENERATION_MARK}\d+)?)(?:-k\d\d|-test)?$")

Name = tuple[str, str]
"""The kind of a Traefik object, "router" or "service", and its name."""


@dataclass
class _Account:
    """What happened when an account last exceeded a limit."""

    reset_at: float = -math.inf
    suspended_until: float = -math.inf
    exempt: frozenset[ServiceId] | None = None
    """If set, the metrics of all other services, including new services, are suspended."""


class SeriesLimiter:
    """Decides how services are named and metered in the router. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._generations: dict[ServiceId, int] = {}
        # Never reused, so that a service cannot return to a name that still has series.
        self._last_generation = 0
        self._suspended_until: dict[ServiceId, float] = {}
        self._needed_until: dict[ServiceId, float] = {}
        self._accounts: dict[str, _Account] = {}
        self._stale: Collection[Name] = ()
        self._purged: tuple[Name, ...] = ()
        self._purged_at = -math.inf

    def suffix_of(self, service_id: ServiceId) -> str:
        """Return the suffix of the names of a service's Traefik objects."""
        generation = self._generations.get(service_id)
        return f"{service_id}{GENERATION_MARK}{generation}" if generation else service_id

    def is_suspended(self, service: ServiceEndpoints) -> bool:
        """Return whether the router must not count a service's requests."""
        account = self._accounts.get(account_of(service))
        if account and account.exempt is not None and service.service_id not in account.exempt:
            return True
        return service.service_id in self._suspended_until

    def list_purged(self, services: Iterable[ServiceEndpoints]) -> list[Name]:
        """Return the names that the configuration must define, although no service has them."""
        current = {self.suffix_of(service.service_id) for service in services}
        return [name for name in self._purged if find_suffix(name) not in current]

    def record_dependents(self, service_ids: Iterable[ServiceId], now: float) -> None:
        """Record that autoscaling, canary analysis or scale to zero uses the services' metrics."""
        self._needed_until.update(dict.fromkeys(service_ids, now + DEPENDENCY_S))

    def review(self, scrape: Scrape, services: Sequence[ServiceEndpoints], now: float) -> bool:
        """Enforce the limits on the routed services. Return whether the configuration changes."""
        before = self._describe_state()
        self._expire({service.service_id for service in services}, now)
        by_suffix = {self.suffix_of(service.service_id): service for service in services}
        counts, stale = Counter[ServiceId](), Counter[Name]()
        codes = defaultdict[ServiceId, set[str]](set)
        for match in filter(None, map(_SERIES.match, scrape.series)):
            name = match[2], match[3]
            if (service := by_suffix.get(suffix := find_suffix(name))) is not None:
                counts[service.service_id] += 1
                codes[service.service_id].add(match[1])
            elif suffix:
                stale[name] += 1
        by_account = defaultdict[str, list[ServiceEndpoints]](list)
        for service in services:
            by_account[account_of(service)].append(service)
        erratic = {id_ for id_, seen in codes.items() if len(seen) > CODES_LIMIT}
        for account, members in by_account.items():
            self._limit(account, members, counts, erratic, now)
        self._purge(stale, now)
        return self._describe_state() != before

    def _describe_state(self) -> object:
        exempt = {key: row.exempt for key, row in self._accounts.items() if row.exempt is not None}
        return self._last_generation, set(self._suspended_until), exempt, self._purged

    def _expire(self, present: Collection[ServiceId], now: float) -> None:
        self._generations = {id_: n for id_, n in self._generations.items() if id_ in present}
        self._suspended_until = {id_: at for id_, at in self._suspended_until.items() if at > now}
        self._needed_until = {id_: at for id_, at in self._needed_until.items() if at > now}
        self._accounts = {
            name: account
            for name, account in self._accounts.items()
            if max(account.suspended_until, account.reset_at + REGROWTH_S) > now
        }

    def _limit(
        self,
        name: str,
        members: Sequence[ServiceEndpoints],
        counts: Mapping[ServiceId, int],
        erratic: Collection[ServiceId],
        now: float,
    ) -> None:
        """Reset or suspend the services of one account until it uses half of its limit."""
        limit = PREVIEW_SERIES_LIMIT if is_preview_account(name) else SERIES_LIMIT
        ids = [service.service_id for service in members]
        offenders = [id_ for id_ in ids if id_ in erratic]
        rest = [id_ for id_ in ids if counts[id_] and id_ not in erratic]
        total, excess = sum(counts[id_] for id_ in rest), list[ServiceId]()
        if not offenders and total <= limit:
            return
        account = self._accounts.setdefault(name, _Account())
        if total > limit:
            is_persistent = total > 2 * limit or now < account.reset_at + REGROWTH_S
            account.reset_at = now
            for id_ in sorted(rest, key=lambda id_: (id_ in self._needed_until, -counts[id_])):
                if total > limit // 2:
                    total -= counts[id_]
                    (offenders if is_persistent else excess).append(id_)
        self._last_generation += 1
        self._generations.update(dict.fromkeys((*offenders, *excess), self._last_generation))
        if not offenders:
            return
        self._suspended_until.update(dict.fromkeys(offenders, now + SUSPENSION_S))
        if account.suspended_until > now:
            # Otherwise, an account could keep the router busy with one service after another.
            by_age = sorted(members, key=lambda service: service.created_at_ns)
            needed = [row.service_id for row in by_age if row.service_id in self._needed_until]
            account.exempt = frozenset(needed[:EXEMPT_LIMIT])
        account.suspended_until = now + SUSPENSION_S

    def _purge(self, stale: Counter[Name], now: float) -> None:
        # The series of a removed route are exported one last time.
        leaked = Counter({name: count for name, count in stale.items() if name in self._stale})
        self._stale = stale.keys()
        if now >= self._purged_at + PURGE_S:
            self._purged = ()
        if leaked.total() > STALE_LIMIT and now >= self._purged_at + PURGE_PERIOD_S:
            self._purged = tuple(name for name, _ in leaked.most_common(PURGED_NAMES_LIMIT))
            self._purged_at = now


def account_of(service: ServiceEndpoints) -> str:
    """Return the account of a service's series. Each stack that an admin manages has its own."""
    return service.account or f"/{service.stack or service.name}"


def find_suffix(name: Name) -> str:
    """Return the end of a name that identifies its service, or "" if there is none."""
    match = _OWNER.search(name[1])
    return match[1] if match else ""
