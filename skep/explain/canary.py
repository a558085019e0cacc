"""Describes canary and blue-green releases, for progress output, lists, events and diagnoses."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.messages.endpoints import CANARY_PREFIX
from skep.domain.options.canary import format_steps
from skep.domain.options.values import duration_text
from skep.domain.rows.canary import CanaryPhase
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ServiceSpec
from skep.explain.advice import Advice, command

HEALTH_ONLY = "it has no HTTP routes, so only health is judged"
BLUE_GREEN_GAP = "a blue-green release gets no requests before its promotion"


def describe_strategy(spec: ServiceSpec) -> str:
    """Summarize how a service is released, or return "" for rolling updates."""
    policy = spec.canary
    if not policy.is_enabled:
        return ""
    text = "blue-green"
    if not policy.is_blue_green:
        steps = format_steps(policy.effective_steps)
        text = f"canary at {steps if policy.is_judged else f'{policy.share_at(0)}%'}"
    return f"{text}, promoted {'automatically' if policy.is_automatic else 'manually'}"


def describe_release(service: Service) -> str:
    """Describe a release that can still be aborted, or return "" if there is none."""
    canary, policy = service.canary, service.spec.canary
    if canary is None or not canary.phase.keeps_stable:
        return ""
    revision = f"revision {canary.revision}"
    if canary.phase is CanaryPhase.SWITCHED:
        standby = duration_text(policy.keep_old_ns)
        return f"{revision} receives all traffic; the old tasks stay on standby for {standby}"
    is_routed = bool(routing_of(service.spec).ports)
    traffic = f"{canary.share}% of requests"
    if not is_routed:
        traffic = f"a share of connections by task count (target: {canary.share}%)"
    parts = [f"{revision} receives {traffic if canary.share else 'no traffic'}"]
    if policy.is_judged:
        count = len(policy.effective_steps)
        parts.append(f"step {min(canary.step + 1, count)} of {count}")
    if canary.phase is CanaryPhase.STARTING:
        parts.append("its tasks are starting")
    if canary.is_held:
        parts.append(f"paused: {canary.verdict}")
    return "; ".join(parts if is_routed or policy.is_automatic else (*parts, HEALTH_ONLY))


def describe_progress(service: Service) -> str:
    """Return `describe_release` along with the latest numbers of an automatic canary."""
    text, canary = describe_release(service), service.canary
    if not text or canary is None or canary.analysis is None or canary.is_held:
        return text
    return "; ".join(filter(None, (text, canary.analysis.summary)))


def describe_verdict(service: Service) -> str:
    """Return why a service's latest update was promoted, or "" if it was not."""
    canary = None if service.update is None else service.update.canary
    if canary is None or canary.phase not in (CanaryPhase.SWITCHED, CanaryPhase.PROMOTED):
        return ""
    return f"verdict: {canary.verdict}"


def describe_change(old: Service | None, new: Service) -> Iterator[str]:
    """Yield the phrases for an event. The rollback's own event describes an abort."""
    for describe in (describe_verdict, describe_release):
        if (text := describe(new)) and (old is None or describe(old) != text):
            yield text
    if new.is_awaiting_promotion and not (old and old.is_awaiting_promotion):
        yield "awaiting promotion"


def list_next_steps(service: Service) -> list[Advice | str]:
    """Return what a user can do with a release that can still be aborted."""
    name, host = service.name, service.spec.canary.test_host
    abort = "to roll back: " + command(f"skep service rollback {name}", "abort", name)
    if service.canary is None or not service.canary.phase.is_undecided:
        return [abort]
    addresses = [host] if host else []
    if service.spec.task.networks:
        addresses.append(f"{CANARY_PREFIX}{name} on its networks")
    test = [f"to test it: {', or '.join(addresses)}"] if addresses else []
    promote = "to release it: " + command(f"skep service approve {name}", "promote", name)
    resume = [f"to try it again: skep service update {name}"] * service.canary.is_withdrawn
    return [*test, promote, abort, *resume]
