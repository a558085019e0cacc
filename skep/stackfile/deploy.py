"""`deploy:` of a service, and older keys with the same meaning."""

from __future__ import annotations

from typing import Any

from skep.domain.base import Pairs
from skep.domain.checks.service import LABEL_KEY
from skep.domain.options import values
from skep.domain.options.service import SERVICE
from skep.domain.options.servicetypes import CONSTRAINTS, PREFERENCE
from skep.domain.options.types import COUNT_LIMIT
from skep.domain.spec.modes import NO_REPLICAS
from skep.domain.spec.service import FailureAction, Fencing, Platform, RestartCondition, ServiceMode
from skep.stackfile import keys
from skep.stackfile.container import read_requests
from skep.stackfile.reader import Fields, Place, Readers

_OPTIONS = {option.field: option for option in SERVICE}
# Older keys of Compose, and the fields that they set.
_OLDER = {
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


def deploy_values(fields: Fields, deployed: Fields) -> dict[str, Any]:
    """Read these keys, by their fields in the spec."""
    found = _values(deployed, "deploy")
    for key, field in _OLDER.items():
        _add_older(fields, found, key, field)
    if "restart" in fields and "restart_policy" in deployed:
        fields["restart"].warn("'restart' changes nothing beside deploy.restart_policy; remove it")
    else:
        found |= fields.several("restart", _restart)
    found["task.placement.platforms"] = fields.read("platform", _platforms, None)
    found["task.stop_after_disconnect_ns"] = _stop_after_disconnect_ns(fields, deployed)
    is_set = any("x-on-disconnect" in section for section in (fields, deployed))
    if is_set and found["task.stop_after_disconnect_ns"] is None:
        found["fencing"] = Fencing.KEEP
    return found


def _values(fields: Fields, path: str) -> dict[str, Any]:
    """The values of a section, and of those within it."""
    found = fields.values(SERVICE, _READERS, f"{path}.")
    for inner, section in keys.SECTIONS.items():
        outer, _, name = inner.rpartition(".")
        if outer == path:
            found |= _values(fields.section(name, section), inner)
    return found


def _add_older(fields: Fields, found: dict[str, Any], key: str, field: str) -> None:
    """Add an amount that has an older key as well. What is said twice must be the same."""
    option = _OPTIONS[field]

    def read(place: Place) -> Any:
        # As in Docker, -1 is no limit of processes.
        is_unlimited = key == "pids_limit" and place.text().strip() == "-1"
        return None if is_unlimited else place.value(option.type)

    value = fields.read(key, read, None)
    if value is None:
        return
    if found.get(field, value) != value:
        problem = fields[key].error(f"{option.key} has a different value; remove one")
        fields[key].source.problems.add(problem)
    if problem_text := option.type.problem(value):
        fields[key].refuse_deploy(f"{key}: {problem_text}")
    found[field] = value


def check_replicas(fields: Fields, deployed: Fields, mode: ServiceMode) -> bool:
    """Whether a service says how many tasks it has; refuse that where there is one on each node."""
    said = [at for at in (deployed.get("replicas"), fields.get("scale")) if at is not None]
    for place in said if not mode.is_counted else ():
        place.refuse_deploy(f"{place.name}: {NO_REPLICAS}")
    return bool(said) or not mode.is_counted


def _stop_after_disconnect_ns(fields: Fields, deployed: Fields) -> int | None:
    """`x-on-disconnect`, which may be a key of the service or of `deploy`."""

    def read(place: Place) -> int | None:
        return place.parsed(values.on_disconnect)

    key = "x-on-disconnect"
    if key not in deployed:
        return fields.read(key, read, None)
    found = deployed.read(key, read, None)
    if key in fields and fields.read(key, read, None) != found:
        fields[key].source.problems.add(
            fields[key].error(f"deploy.{key} has a different value; remove one")
        )
    return found


def _restart(place: Place) -> dict[str, Any]:
    word, colon, count = place.text().strip().partition(":")
    condition = _CONDITIONS.get(word)
    is_counted = condition is RestartCondition.ON_FAILURE and bool(colon)
    if condition is None or (colon and not is_counted):
        raise place.error(
            f"restart must be 'no', 'always', 'unless-stopped', 'on-failure' or 'on-failure:3', "
            f"but this is '{place.text()[:40]}'"
        )
    attempts = place.parsed(lambda _: values.integer(count, 0, COUNT_LIMIT)) if is_counted else None
    return {"task.restart.condition": condition, "task.restart.max_attempts": attempts}


def _condition(place: Place) -> RestartCondition:
    """Read a condition of `restart_policy`. The words of `restart` are accepted, too."""
    word = place.text().strip().lower().replace("_", "-")
    found: RestartCondition = _CONDITIONS.get(word) or place.value(
        _OPTIONS["task.restart.condition"].type
    )
    return found


def _rollback_action(place: Place) -> FailureAction:
    """Read the failure action of a rollback. As in Swarm, "rollback" means "pause" there."""
    action = place.choice({each.value: each for each in FailureAction})
    if action is not FailureAction.ROLLBACK:
        return action
    place.warn("a failed rollback can't be rolled back, so it is paused")
    return FailureAction.PAUSE


def _labels(place: Place) -> Pairs:
    """Read the labels of a service. As in Swarm, "name: value" in a list is a label with that
    whole text as its name."""
    found = place.labels()
    for name, _ in found:
        if not LABEL_KEY.fullmatch(name):
            hint = f"; write {name.replace(': ', '=', 1)[:60]}" if ": " in name else ""
            place.warn(f"'{name[:60]}' is not a valid label name, and is ignored{hint}")
    return tuple(pair for pair in found if LABEL_KEY.fullmatch(pair[0]))


def _constraints(place: Place) -> tuple[str, ...]:
    """As they are, also those that stand there twice."""
    found: list[str] = []
    for item in place.items():
        found += item.several(lambda at: at.item(CONSTRAINTS))
    return tuple(found)


def _preferences(place: Place) -> tuple[str, ...]:
    found: list[str] = []
    for item in place.items():
        found += item.several(_preference)
    return tuple(found)


def _preference(place: Place) -> list[str]:
    before = place.source.problems.count
    spread = place.fields(keys.PREFERENCE).get("spread")
    if spread is None:
        if place.source.problems.count > before:
            return []
        raise place.error("a preference needs 'spread', as in 'spread: node.labels.zone'")
    text = spread.text().strip()
    if text.lower() == "node.id":
        spread.warn("tasks are spread over nodes anyway; remove this")
        return []
    if not PREFERENCE.fullmatch(text):
        spread.warn(
            f"'{text[:40]}' is not a node label and has no effect here; write node.labels.NAME"
        )
        return []
    return [text]


def _platforms(place: Place) -> tuple[Platform, ...]:
    system, arch, variant = place.parsed(values.platform)
    if variant and (arch, variant) not in _ONLY_VARIANTS:
        place.warn(f"variant '{variant[:40]}' is ignored: any {arch} node may run this")
    return (Platform(os=system, arch=arch),)


def warn_of_unwatched(fields: Fields) -> None:
    """Warn about updates that need a health check to work as expected."""
    order, monitor = fields.get("order"), fields.get("monitor")
    if order and order.text().strip().lower() == "start-first":
        order.warn(
            "start-first without a healthcheck: a new task counts as ready once its process runs, "
            "so requests may fail during an update; add 'healthcheck'"
        )
    if monitor and monitor.parsed(values.duration_ns) > 0:
        monitor.warn(
            "monitor without a healthcheck sees only tasks that end, not those that fail to serve; "
            "add 'healthcheck'"
        )


_READERS: Readers = {
    "labels": _labels,
    "rollback.failure_action": _rollback_action,
    "task.restart.condition": _condition,
    "task.placement.constraints": _constraints,
    "task.placement.preferences": _preferences,
    "task.run.container.device_requests": read_requests,
}
