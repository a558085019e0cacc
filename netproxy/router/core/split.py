"""Divides a service's requests between two revisions during a canary or blue-green release.

Traefik restarts its weighted round robin whenever any route changes, so a child with a small weight
may never get its turn on a quiet site. Routers therefore point at a **parent** with `BUCKETS`
children of equal weight, and each task carries the labels of the buckets that its revision serves.
A cookie keeps a client in its bucket. Shared caches do not store a response that sets a cookie, so
each parent has a twin without one, for when a single revision has all buckets.

Labels cannot define a weighted service, so parents are in the router's file. They do not depend on
the share. Every bucket must always have a server, or else the whole route fails.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence

from skep.domain.base import Pairs, ServiceId, pairs
from skep.domain.messages.endpoints import TrafficSplit
from skep.domain.spec.canary import BUCKETS
from skep.domain.spec.routing import TEST_ROUTER_SUFFIX
from skep.netproxy.router.core import progress
from skep.netproxy.router.core.requests import Bucket
from skep.netproxy.router.core.scrape import strip_generation

PARENT_SUFFIX = "-split"
_TWIN_SUFFIX = "-whole"
_ROUTERS, _SERVICES = "traefik.http.routers.", "traefik.http.services."
_COOKIE = "loadbalancer.sticky.cookie"

Labels = Mapping[str, str]


class Splitter:
    """Rewrites one service's labels, which must have unique names (see `resolve_claims`)."""

    def __init__(
        self, service_id: ServiceId, suffix: str, labels: Labels, split: TrafficSplit
    ) -> None:
        """Initialize the splitter. `suffix` ends the names in `labels`."""
        self._parent_suffix = PARENT_SUFFIX if 0 < len(split.buckets) < BUCKETS else _TWIN_SUFFIX
        self._service_id = service_id
        self._suffix = suffix
        self._balancers = _read_balancers(labels)
        # Equal balancers share a parent and its cookie, so that a client stays on one revision
        # across all routes to the same port.
        first: dict[Pairs, str] = {}
        self._shared: dict[str, str] = {}
        for name, fields in self._balancers.items():
            self._shared[name] = first.setdefault(pairs(fields), name)
        self._names = tuple(first.values())

    @property
    def parents(self) -> frozenset[str]:
        """The names of the weighted services that the router's file must define."""
        return frozenset(f"{name}{PARENT_SUFFIX}" for name in self._names)

    def route(self, labels: Labels, *, is_own: bool) -> dict[str, str]:
        """Return the labels of this or another service, with routers that use the parents."""
        result = dict(labels)
        # Traefik lets a router omit the name of its only service.
        default = next(iter(self._shared)) if is_own and len(self._shared) == 1 else ""
        for label in labels:
            router, _, field = label.rpartition(".")
            if not router.startswith(_ROUTERS) or field != "entrypoints":
                continue
            if name := self._shared.get(labels.get(f"{router}.service", default)):
                is_test = router.endswith(f"{TEST_ROUTER_SUFFIX}-{self._suffix}")
                target = f"{name}-test" if is_test else f"{name}{self._parent_suffix}@file"
                result[f"{router}.service"] = target
        return result

    def label_task(
        self, labels: Labels, buckets: Sequence[int], *, is_canary: bool
    ) -> dict[str, str]:
        """Return the labels of a task, given the service's labels and the canary's buckets."""
        # Middlewares may refer to the original balancers, which are the last to move.
        has_originals = is_canary == (len(buckets) == BUCKETS)
        result = {k: v for k, v in labels.items() if has_originals or not k.startswith(_SERVICES)}
        numbers = [number for number in range(BUCKETS) if (number in buckets) == is_canary]
        for name in self._names:
            copies = [_bucket_name(name, number) for number in numbers]
            for copy in (*copies, f"{name}-test") if is_canary else copies:
                result |= {f"{_SERVICES}{copy}.{k}": v for k, v in self._balancers[name].items()}
        return result

    def list_buckets(self, split: TrafficSplit) -> Iterator[tuple[str, Bucket]]:
        """Yield the name of each bucket's Traefik service, and the revision that serves it."""
        for name in map(strip_generation, self._names):
            for number in range(BUCKETS):
                revision = split.revision if number in split.buckets else split.stable_revision
                yield _bucket_name(name, number), Bucket(self._service_id, revision, number)


def define_parents(parents: Iterable[str]) -> dict[str, object]:
    """Return the `http.services` section of the router's file for these parents and their twins."""
    services: dict[str, object] = {}
    for parent in sorted(parents):
        name = parent.removesuffix(PARENT_SUFFIX)
        children = [{"name": f"{_bucket_name(name, n)}@swarm", "weight": 1} for n in range(BUCKETS)]
        digest = hashlib.sha256(strip_generation(name).encode()).hexdigest()
        cookie = {"name": f"{progress.COOKIE_PREFIX}{digest[:8]}", "httpOnly": True}
        services[parent] = {"weighted": {"services": children, "sticky": {"cookie": cookie}}}
        services[f"{name}{_TWIN_SUFFIX}"] = {"weighted": {"services": children}}
    return services


def track_progress(labels: Labels, routers: Iterable[str] = ()) -> dict[str, str]:
    """Return labels that add the `progress` plugin to `routers`, and where traffic is split.

    It must be the last middleware, because others replace the request's headers.
    """
    names: Iterable[str] = (
        f"{label.removesuffix('service')}middlewares"
        for label, value in labels.items()
        if label.startswith(_ROUTERS) and label.endswith(".service")
        if value.endswith(f"{PARENT_SUFFIX}@file")
    )
    names = itertools.chain(names, (f"{router}.middlewares" for router in routers))
    return {name: ",".join(filter(None, (labels.get(name), progress.MIDDLEWARE))) for name in names}


def pin_cookie_names(labels: Labels) -> dict[str, str]:
    """Return labels with which sticky sessions survive a reset of the service's metric series."""
    result = {label: value for label, value in labels.items() if not label.startswith(_SERVICES)}
    for name, fields in _read_balancers(labels).items():
        result |= {f"{_SERVICES}{name}.{field}": value for field, value in fields.items()}
    return result


def _read_balancers(labels: Labels) -> dict[str, dict[str, str]]:
    """Return the fields of each load balancer, with an explicit name for its sticky cookie."""
    balancers: dict[str, dict[str, str]] = {}
    for label, value in labels.items():
        if label.startswith(_SERVICES):
            name, _, field = label.removeprefix(_SERVICES).partition(".")
            balancers.setdefault(name, {})[field] = value
    for name, fields in balancers.items():
        _pin_cookie_name(strip_generation(name), fields)
    return balancers


def _bucket_name(name: str, number: int) -> str:
    return f"{name}-k{number:02}"


def _pin_cookie_name(name: str, fields: dict[str, str]) -> None:
    """Keep the name of a sticky cookie, which Traefik would otherwise derive from each bucket's.

    The default is that of `GenerateName` in Traefik's `pkg/server/cookie`.
    """
    is_sticky = any(field.startswith(_COOKIE) for field in fields)
    if is_sticky and fields.get(_COOKIE, "").lower() != "false":
        fields.pop(_COOKIE, None)
        digest = hashlib.sha1(f"_TRAEFIK_BACKEND_{name}@swarm".encode(), usedforsecurity=False)
        fields[f"{_COOKIE}.name"] = fields.get(f"{_COOKIE}.name") or f"_{digest.hexdigest()[:5]}"
