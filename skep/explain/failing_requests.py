"""Describes the routes whose requests are failing. The leader decides which they are."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.rows.objects import Service
from skep.domain.rows.routes import FailingRoute
from skep.explain.advice import Advice, command, join, logs_command, rollback_command
from skep.explain.text import format_duration, join_names


def name_host(route: FailingRoute) -> str:
    """Return a route's hostname for display."""
    return "any host" if route.host == "*" else route.host


def is_failing(*services: Service) -> bool:
    """Return whether any of the services has a failing route that is not recovering."""
    return any(not route.is_recovering for row in services for route in row.failing_routes)


def summarize_hosts(routes: Iterable[FailingRoute]) -> str:
    """Name the hosts that are failing or else those that are recovering, or return ""."""
    hosts = sorted({(name_host(route), route.is_recovering) for route in routes})
    if failing := [host for host, is_recovering in hosts if not is_recovering]:
        return f"requests to {join_names(failing)} are failing"
    if not hosts:
        return ""
    names = join_names([host for host, _ in hosts])
    return f"the latest requests to {names} succeeded after earlier failures"


def summarize(service: Service) -> str:
    """Return a short description of a service's failing routes, or "" if it has none."""
    worst = max(service.failing_routes, key=lambda route: route.percent, default=None)
    if worst is None or worst.is_recovering:
        return summarize_hosts(service.failing_routes)
    return f"{worst.percent}% of requests to {name_host(worst)} are failing"


def describe(route: FailingRoute, now_ns: int) -> str:
    """Describe a route's failures and their likely cause."""
    age = format_duration(max(now_ns - route.since_ns, 0))
    if route.is_recovering:
        return f"{summarize_hosts([route])}; more requests will confirm the recovery"
    status = " with a 4xx status" if route.is_rejecting else ""
    parts = [f"{route.percent}% of requests are failing{status} (started {age} ago)"]
    if route.release is not None:
        names = join_names(route.release.services)
        parts.append(f"the likely cause is revision {route.release.revision} of {names}")
    if route.unavailable:
        parts.append(f"no task of {join_names(route.unavailable)} is running")
    return "; ".join(parts)


def advise(service: Service, route: FailingRoute) -> Advice:
    """Return the next steps for one of a service's failing routes."""
    if route.is_recovering:
        return join(())
    if route.release is None:
        name = next((name for name in route.unavailable if name != service.name), "")
        why = "diagnose it: " + command(f"skep why service/{name}") if name else ""
        return join((why, "check the logs: " + logs_command(service.name)))
    name = route.release.services[0]
    undo = "see what changed: " + command(f"skep history service/{name}")
    if route.release.can_roll_back:
        undo = "to roll back: " + rollback_command(name)
    return join(("check the logs: " + logs_command(name), undo))
