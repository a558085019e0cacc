"""Parses a service's `deploy:` section and the equivalent legacy keys."""

from __future__ import annotations

from typing import Any

from skep.domain.base import Pairs
from skep.domain.checks.service import LABEL_KEY
from skep.domain.options import values
from skep.domain.options.canary import parse_share, parse_steps
from skep.domain.options.service import SERVICE
from skep.domain.options.servicetypes import CONSTRAINTS, PREFERENCE
from skep.domain.options.types import COUNT_LIMIT
from skep.domain.spec.canary import CanaryStep, UpdateStrategy
from skep.domain.spec.modes import NO_REPLICAS
from skep.domain.spec.service import FailureAction, Fencing, Platform, RestartCondition, ServiceMode
from skep.stackfile import keys
from skep.stackfile.container import read_requests
from skep.stackfile.reader import Cursor, Fields, Readers

_OPTIONS = {option.field: option for option in SERVICE}
# Legacy Compose keys and the spec fields that they set.
_LEGACY_KEYS = {
    "cpus": "task.limits.cpu_nano",
    "mem_limit": "task.limits.memory_bytes",
    "pids_limit": "task.limits.pids",
    "mem_reservation": "task.reservations.memory_bytes",
    "scale": "replicas",
}
_CONDITIONS = {
    "no": RestartCondition.NONE,
    "false": RestartCondition.NONE,
    "always": RestartCondition.ANY,
    "unless-stopped": RestartCondition.ANY,
    "on-failure": RestartCondition.ON_FAILURE,
}
# Architectures with a single variant.
_ONLY_VARIANTS = {("arm64", "v8"), ("aarch64", "v8"), ("amd64", "v1"), ("x86_64", "v1")}


def deploy_values(fields: Fields, deploy: Fields) -> dict[str, Any]:
    """Read the `deploy` section and its legacy equivalents, keyed by spec field."""
    settings = _values(deploy, "deploy")
    for key, field in _LEGACY_KEYS.items():
        _apply_legacy_key(fields, settings, key, field)
    if "restart" in fields and "restart_policy" in deploy:
        fields["restart"].note(
            "'restart' is ignored because deploy.restart_policy is set; remove it"
        )
    else:
        settings |= fields.read_settings("restart", _restart)
    settings["task.placement.platforms"] = fields.read("platform", _platforms, None)
    timeout_ns = fields.read("x-on-disconnect", _stop_after_disconnect_ns, None)
    settings["task.stop_after_disconnect_ns"] = timeout_ns
    if "x-on-disconnect" in fields and timeout_ns is None:
        settings["fencing"] = Fencing.KEEP
    return settings


def _values(fields: Fields, path: str) -> dict[str, Any]:
    """Read the values of a section and its subsections."""
    settings = fields.values(SERVICE, _READERS, f"{path}.")
    if path == "deploy.update_config" and "x-canary" in fields and "x-strategy" not in fields:
        settings["canary.strategy"] = UpdateStrategy.CANARY
    for inner, section in keys.SECTIONS.items():
        outer, _, name = inner.rpartition(".")
        if outer == path:
            settings |= _values(fields.section(name, section), inner)
    return settings


def _apply_legacy_key(fields: Fields, settings: dict[str, Any], key: str, field: str) -> None:
    """Apply a legacy key. If its `deploy` equivalent is also set, the values must match."""
    option = _OPTIONS[field]
    value = fields.read(key, lambda cursor: cursor.value(option.type), None)
    if value is None:
        return
    if settings.get(field, value) != value:
        problem = fields[key].error(
            f"conflicts with {option.key}, which has a different value; remove one of them"
        )
        fields[key].source.problems.add(problem)
    if problem_text := option.type.problem(value):
        fields[key].add_deploy_error(f"{key}: {problem_text}")
    settings[field] = value


def check_replicas(fields: Fields, deploy: Fields, mode: ServiceMode) -> bool:
    """Validate `replicas` against the mode, and return whether the file determines the task count.

    Global services run one task per node, so they cannot set `replicas`.
    """
    explicit = [
        child for child in (deploy.get("replicas"), fields.get("scale")) if child is not None
    ]
    for cursor in explicit if not mode.is_counted else ():
        cursor.add_deploy_error(f"{cursor.name}: {NO_REPLICAS}")
    return bool(explicit) or not mode.is_counted


def _stop_after_disconnect_ns(cursor: Cursor) -> int | None:
    return cursor.parse_with(values.on_disconnect)


def _restart(cursor: Cursor) -> dict[str, Any]:
    word, colon, count = cursor.text().strip().partition(":")
    condition = _CONDITIONS.get(word)
    is_counted = condition is RestartCondition.ON_FAILURE and bool(colon)
    if condition is None or (colon and not is_counted):
        raise cursor.error(
            "restart must be 'no', 'always', 'unless-stopped', 'on-failure' or 'on-failure:N', "
            f"got '{cursor.text()[:40]}'"
        )
    attempts = (
        cursor.parse_with(lambda _: values.integer(count, 0, COUNT_LIMIT)) if is_counted else None
    )
    return {"task.restart.condition": condition, "task.restart.max_attempts": attempts}


def _condition(cursor: Cursor) -> RestartCondition:
    """Read `restart_policy.condition`. The values of `restart` are also accepted."""
    word = cursor.text().strip().lower().replace("_", "-")
    condition: RestartCondition = _CONDITIONS.get(word) or cursor.value(
        _OPTIONS["task.restart.condition"].type
    )
    return condition


def _rollback_action(cursor: Cursor) -> FailureAction:
    """Read a rollback's failure action. As in Swarm, "rollback" is treated as "pause"."""
    action = cursor.choice({member.value: member for member in FailureAction})
    if action is not FailureAction.ROLLBACK:
        return action
    cursor.note("a failed rollback cannot be rolled back; using 'pause' instead")
    return FailureAction.PAUSE


def _steps(cursor: Cursor) -> tuple[CanaryStep, ...]:
    """Read the steps of a canary, from a list or from comma-separated text."""
    items = [cursor] if cursor.is_scalar else cursor.items()
    return tuple(step for item in items for step in item.parse_with(parse_steps))


def _labels(cursor: Cursor) -> Pairs:
    """Read service labels, dropping invalid names with a warning.

    As in Swarm, a list item "name: value" is treated as a label name in its entirety.
    """
    labels = cursor.labels()
    for name, _ in labels:
        if not LABEL_KEY.fullmatch(name):
            hint = f"; use {name.replace(': ', '=', 1)[:60]}" if ": " in name else ""
            cursor.warn(f"ignoring invalid label name '{name[:60]}'{hint}")
    return tuple(pair for pair in labels if LABEL_KEY.fullmatch(pair[0]))


def _constraints(cursor: Cursor) -> tuple[str, ...]:
    """Read placement constraints, preserving duplicates."""
    constraints: list[str] = []
    for item in cursor.items():
        constraints += item.attempt_list(lambda child: child.item(CONSTRAINTS))
    return tuple(constraints)


def _preferences(cursor: Cursor) -> tuple[str, ...]:
    preferences: list[str] = []
    for item in cursor.items():
        preferences += item.attempt_list(_preference)
    return tuple(preferences)


def _preference(cursor: Cursor) -> list[str]:
    error_count = cursor.source.problems.count
    spread = cursor.fields(keys.PREFERENCE).get("spread")
    if spread is None:
        if cursor.source.problems.count > error_count:
            return []
        raise cursor.error(
            "a placement preference requires 'spread', such as 'spread: node.labels.zone'"
        )
    text = spread.text().strip()
    if text.lower() == "node.id":
        spread.note("tasks are spread across nodes by default; remove this preference")
        return []
    if not PREFERENCE.fullmatch(text):
        spread.warn(
            f"'{text[:40]}' is ignored because it is not a node label; use node.labels.NAME"
        )
        return []
    return [text]


def _platforms(cursor: Cursor) -> tuple[Platform, ...]:
    system, arch, variant = cursor.parse_with(values.platform)
    if variant and (arch, variant) not in _ONLY_VARIANTS:
        cursor.note(
            f"platform variant '{variant[:40]}' is ignored: tasks can run on any {arch} node"
        )
    return (Platform(os=system, arch=arch),)


def warn_if_healthcheck_needed(fields: Fields) -> None:
    """Warn about updates that need a health check to work as expected."""
    order, monitor = fields.get("order"), fields.get("monitor")
    if order and order.text().strip().lower() == "start-first":
        order.warn(
            "start-first without a healthcheck: a new task is considered ready as soon as it "
            "starts, so requests may fail during an update; add 'healthcheck'"
        )
    if monitor and monitor.parse_with(values.duration_ns) > 0:
        monitor.warn(
            "monitor without a healthcheck only detects tasks that exit, not tasks that are "
            "unhealthy; add 'healthcheck'"
        )


_READERS: Readers = {
    "labels": _labels,
    "canary.steps": _steps,
    # An empty variable must not turn a manual canary into one that promotes itself.
    "canary.share": lambda cursor: cursor.parse_with(parse_share),
    "canary.judges_latency": Cursor.boolean,
    "rollback.failure_action": _rollback_action,
    "task.restart.condition": _condition,
    "task.placement.constraints": _constraints,
    "task.placement.preferences": _preferences,
    "task.run.container.device_requests": read_requests,
}
