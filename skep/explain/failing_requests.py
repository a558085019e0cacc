"""Describes the routes whose requests are failing. The leader decides which they are."""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.routes import FailingRoute
from skep.explain.advice import Advice, command, join, logs_command, rollback_command
from skep.explain.text import format_duration, join_names


def name_host(route: FailingRoute) -> str:
    """Return a route's hostname for display."""
    return "any host" if route.host == "*" else route.host


def summarize(service: Service) -> str:
    """Return a short description of a service's failing routes, or "" if it has none."""
    worst = max(service.failing_routes, key=lambda route: route.percent, default=None)
    return f"{worst.percent}% of requests to {name_host(worst)} are failing" if worst else ""


def describe(route: FailingRoute, now_ns: int) -> str:
    """Describe a route's failures and their likely cause."""
    age = format_duration(max(now_ns - route.since_ns, 0))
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
    if route.release is None:
        name = next((name for name in route.unavailable if name != service.name), "")
        why = "diagnose it: " + command(f"skep why service/{name}") if name else ""
        return join((why, "check the logs: " + logs_command(service.name)))
    name = route.release.services[0]
    undo = "see what changed: " + command(f"skep history service/{name}")
    if route.release.can_roll_back:
        undo = "to roll back: " + rollback_command(name)
    return join(("check the logs: " + logs_command(name), undo))
