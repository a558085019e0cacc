"""Conversion of service specs to and from the Docker API.

Most fields are mapped by the option table. This module handles the fields that Docker structures
differently. Everything that a client sends is either preserved in the resulting spec or rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from skep.domain.base import Struct, replace
from skep.domain.confidential import find_placeholder, restore
from skep.domain.options.containertypes import NETWORK_MODES
from skep.domain.options.dockerdefaults import INSERTED, without_defaults, written_defaults
from skep.domain.options.dockervalues import BadField, is_empty, record, text, within
from skep.domain.options.health import HEALTH
from skep.domain.options.option import (
    Option,
    find,
    from_docker,
    same,
    to_docker,
    value_at,
    with_value,
)
from skep.domain.options.privileges import from_privileges, to_privileges
from skep.domain.options.service import SERVICE
from skep.domain.options.types import amount, number
from skep.domain.spec.imagename import is_same_reference, with_digest
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    HealthCheck,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)

_HEALTH = "task.run.health."
# The health check fields with a non-zero default.
_TIMINGS = {
    each.field: each.docker for each in HEALTH if each.field not in ("test", "start_period_ns")
}
_SECURITY = "task.run.container.security_opt"
_COUNT = number(0, REPLICAS_LIMIT)
# Docker's name for each mode, and the options nested under it.
_MODES = {
    ServiceMode.REPLICATED: ("Replicated", (Option("replicas", _COUNT, docker="Replicas"),)),
    ServiceMode.GLOBAL: ("Global", ()),
    ServiceMode.REPLICATED_JOB: (
        "ReplicatedJob",
        (
            Option("max_concurrent", amount(), docker="MaxConcurrent"),
            Option("replicas", _COUNT, docker="TotalCompletions"),
        ),
    ),
    ServiceMode.GLOBAL_JOB: ("GlobalJob", ()),
}
# Fields that are meaningful only together.
_COUPLED_FIELDS = (
    ("mode", "replicas", "max_concurrent"),
    ("task.run.image", "task.run.image_digest", "task.run.image_platforms"),
)
# The top-level keys of a spec. dockerd ignores other keys, and some clients add their own.
_KEYS = frozenset(
    (
        *("name", "labels", "mode", "tasktemplate", "networks"),
        *("endpointspec", "updateconfig", "rollbackconfig"),
    )
)
# Docker also ignores these on Linux.
_IGNORED = ("consistency",)
# Keys that older clients drop in a read-modify-write, with the first API version (the N in /v1.N/)
# that supports each.
_ADDED = {
    "BindOptions.CreateMountpoint": 42,
    "Healthcheck.StartInterval": 44,
    "Privileges.NoNewPrivileges": 44,
    "Privileges.Seccomp": 44,
    "Privileges.AppArmor": 44,
    "VolumeOptions.Subpath": 45,
    "TmpfsOptions.Options": 46,
    "ContainerSpec.OomScoreAdj": 46,
    "ImageOptions.Subpath": 48,
}
LATEST_API = 51
# Advice for unsupported keys, by the last component of Docker's name.
_ADVICE = {
    "pluginspec": "install the plugin on the nodes",
    "networkattachmentspec": "create a service with a ContainerSpec",
    "credentialspec": "it is only supported on Windows; remove it",
    "nonrecursive": "submounts are always included; remove it",
    "readonlynonrecursive": "remove it",
    "readonlyforcerecursive": "remove it",
}


def service_to_docker(spec: ServiceSpec) -> dict[str, Any]:
    """Convert a spec to Docker's format, omitting settings that Docker does not have.

    Networks are given by name. Clients require an image, so a spec without one gets "process".
    """
    body = _all_to_docker(spec)
    task, run = body["TaskTemplate"], spec.task.run
    if run.health is None:
        task["ContainerSpec"]["Healthcheck"] = None
    if not run.container.log_driver and not run.container.log_options:
        task["LogDriver"] = None
    return body


def service_to_swarm_view(spec: ServiceSpec, *, insert_defaults: bool = False) -> dict[str, Any]:
    """Convert a spec to Docker's format as Swarm would return it.

    Defaults are omitted unless the client set them explicitly or requests `insert_defaults`.
    """
    written = (*spec.written_defaults, *(INSERTED if insert_defaults else ()))
    return without_defaults(_all_to_docker(spec), _DEFAULTS, written)


def _all_to_docker(spec: ServiceSpec) -> dict[str, Any]:
    """Convert a spec to Docker's format, including empty objects."""
    body = to_docker(spec, SERVICE)
    run, task = spec.task.run, body["TaskTemplate"]
    task["ContainerSpec"]["Image"] = with_digest(run.image, run.image_digest) or PROCESS
    task["Runtime"] = "container"
    # Swarm cannot express a shared namespace. Updates preserve it, like other such settings.
    if run.container.network_mode in NETWORK_MODES:
        task["Networks"] = [{"Target": run.container.network_mode}]
    if run.health is not None:
        _omit_unset_timings(task["ContainerSpec"]["Healthcheck"], run.health)
    name, options = _MODES[spec.mode]
    if spec.mode is ServiceMode.REPLICATED_JOB and spec.max_concurrent is None:
        spec = replace(spec, max_concurrent=spec.replicas)
    return {"Name": spec.name, "Mode": {name: to_docker(spec, options)}, **body}


def _omit_unset_timings(body: dict[str, Any], check: HealthCheck) -> None:
    """Remove health check timings that the client did not set and that have default values.

    A zero start period is also removed, as in Docker.
    """
    default_check = HealthCheck()
    for name, docker in _TIMINGS.items():
        if name in check.unset and value_at(check, name) == value_at(default_check, name):
            del body[docker]
    if not check.start_period_ns:
        del body["StartPeriod"]


def service_from_docker(
    data: Any,
    current: ServiceSpec | None = None,
    *,
    network_name: Callable[[str], str] = same,
    api: int = LATEST_API,
) -> ServiceSpec:
    """Convert a Docker service spec to a Skep spec.

    As in Swarm, absent keys mean the default. The exception is the number of replicas, which is
    preserved: clients omit it if the stack file does, and the service may have been scaled.

    Args:
        data: The spec, as decoded JSON.
        current: The spec before an update. Settings that Docker cannot express are taken from it,
            including settings of unchanged list items such as mounts. Without it, the service gets
            the "docker" engine.
        network_name: Converts a network name or ID, as sent by the client, to the name.
        api: The N of /v1.N/ in the request path. Newer settings are left unchanged.

    Raises:
        BadValue: A value is invalid or unsupported. The error includes Docker's path to it.
    """
    data = _normalize(data)
    spec = _read(data)
    _reject_dropped(data, _all_to_docker(spec))
    uses = (replace(use, network=network_name(use.network)) for use in spec.task.networks)
    spec = _extract_network_mode(with_value(spec, "task.networks", tuple(uses)))
    if current is not None:
        spec = _apply_update(spec, current, api, has_count=_has_count(data))
    spec = replace(spec, written_defaults=())
    return replace(spec, written_defaults=written_defaults(data, service_to_swarm_view(spec)))


def _normalize(data: Any) -> dict[str, Any]:
    """Return a client's spec without unknown top-level keys.

    Older clients send networks next to the task template. Like Swarm, use them if the template has
    none.
    """
    body = {name: value for name, value in record(data).items() if name.lower() in _KEYS}
    networks, task = find(body, "Networks"), find(body, "TaskTemplate") or {}
    if networks and isinstance(task, Mapping) and is_empty(find(task, "Networks")):
        task = {name: value for name, value in task.items() if name.lower() != "networks"}
        body = {name: value for name, value in body.items() if name.lower() != "tasktemplate"}
        body["TaskTemplate"] = {**task, "Networks": networks}
    return {name: value for name, value in body.items() if name.lower() != "networks"}


def _read(data: Any) -> ServiceSpec:
    fields = from_docker(data, SERVICE)
    has_health_check = not is_empty(find(data, "TaskTemplate.ContainerSpec.Healthcheck"))
    run = RunSpec(health=HealthCheck() if has_health_check else None)
    with within("Name"):
        name = text(find(data, "Name") or "")
    spec = ServiceSpec(name=name, task=TaskSpec(run=run, engine=DOCKER))
    for field, value in (fields | _read_mode(find(data, "Mode") or {})).items():
        if has_health_check or not field.startswith(_HEALTH):
            spec = with_value(spec, field, value)
    if has_health_check:
        unset = tuple(name for name in _TIMINGS if f"{_HEALTH}{name}" not in fields)
        spec = with_value(spec, f"{_HEALTH}unset", unset)
    return spec


def _extract_network_mode(spec: ServiceSpec) -> ServiceSpec:
    """Convert a host network such as "host" to the container's network mode, dropping aliases."""
    networks = tuple(use for use in spec.task.networks if use.network not in NETWORK_MODES)
    if len(networks) == len(spec.task.networks):
        return spec
    mode, *others = (use.network for use in spec.task.networks if use.network in NETWORK_MODES)
    if others:
        raise BadField("TaskTemplate.Networks", f"{mode} cannot be combined with {others[0]}")
    return with_value(
        with_value(spec, "task.networks", networks), "task.run.container.network_mode", mode
    )


def _read_mode(data: Any) -> dict[str, Any]:
    with within("Mode"):
        modes = [mode for mode, (name, _) in _MODES.items() if find(record(data), name) is not None]
    if len(modes) > 1:
        raise BadField(
            "Mode",
            f"{' and '.join(_MODES[conflicting][0] for conflicting in modes)} are mutually "
            "exclusive",
        )
    if not modes:
        return {}
    name, options = _MODES[modes[0]]
    with within(f"Mode.{name}"):
        fields = from_docker(find(data, name), options)
    if modes[0] is ServiceMode.REPLICATED_JOB:
        # Swarm's defaults.
        max_concurrent = fields.setdefault("max_concurrent", 1)
        fields.setdefault("replicas", max_concurrent)
    return {"mode": modes[0], **fields}


def _has_count(data: Any) -> bool:
    """Return whether a client sent a number of replicas."""
    return any(
        find(data, f"Mode.{name}.{option.docker}") is not None
        for name, options in _MODES.values()
        for option in options
    )


# Unsupported settings.


def _reject_dropped(sent: Mapping[str, Any], converted: Mapping[str, Any], path: str = "") -> None:
    """Raise BadValue for the first value in `sent` that was lost in the conversion."""
    for name, value in sent.items():
        where = f"{path}{name}"
        if is_empty(value) or name.lower() in _IGNORED:
            continue
        actual = converted[name] if name in converted else find(converted, name)
        if isinstance(value, Mapping) and isinstance(actual, Mapping):
            _reject_dropped(value, actual, f"{where}.")
        elif isinstance(value, list) and isinstance(actual, list):
            for index, (item, converted_item) in enumerate(zip(value, actual, strict=False)):
                if isinstance(item, Mapping) and isinstance(converted_item, Mapping):
                    _reject_dropped(item, converted_item, f"{where}[{index}].")
        elif actual is None:
            advice = _ADVICE.get(name.lower(), "remove it")
            raise BadField(where, f"not supported; {advice}")
        elif isinstance(actual, Mapping):
            raise BadField(where, "must be an object")
        elif value != actual:
            raise BadField(where, f"{str(value)[:40]!r} is not supported; use {actual!r}")


# Updates.


def _apply_update(
    new: ServiceSpec, current: ServiceSpec, api: int, *, has_count: bool
) -> ServiceSpec:
    """Compute the client's changes from the Docker view of `current`, and apply them to
    `current`.
    """
    base = _extract_network_mode(_read(_filter_for_api(api, service_to_docker(current))))
    # A value that was redacted when the client read it is not a change.
    new = restore(new, base) if find_placeholder(new) else new
    if not has_count and new.mode is base.mode:
        new = replace(new, replicas=base.replicas, max_concurrent=base.max_concurrent)
    # The Docker CLI normalizes the reference even when it only scales the service.
    if is_same_reference(new.task.run.image, base.task.run.image):
        new = with_value(new, "task.run.image", base.task.run.image)
    spec: ServiceSpec = _merge(new, base, current)
    for fields in _COUPLED_FIELDS:
        if any(value_at(new, field) != value_at(base, field) for field in fields):
            for field in fields:
                spec = with_value(spec, field, value_at(new, field))
    if value_at(new, _SECURITY) != value_at(base, _SECURITY):
        preserved = [word for word in value_at(current, _SECURITY) if not _is_known_to(api, word)]
        spec = with_value(spec, _SECURITY, (*preserved, *value_at(new, _SECURITY)))
    return spec


def _filter_for_api(api: int, value: Any, parent: str = "") -> Any:
    """Filter a Docker spec to the fields supported by an API version."""
    if isinstance(value, list):
        return [_filter_for_api(api, item, parent) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: _filter_for_api(api, item, name)
        for name, item in value.items()
        if _ADDED.get(f"{parent}.{name}", 0) <= api
    }


def _is_known_to(api: int, word: str) -> bool:
    """Return whether an API version supports a security option."""
    return from_privileges(_filter_for_api(api, to_privileges((word,)), "Privileges")) != ()


def _merge(new: Any, base: Any, current: Any) -> Any:
    """Three-way merge: return `new`, using `current` wherever `new` equals `base`."""
    if new == base:
        return current
    if isinstance(new, Struct) and isinstance(base, Struct) and isinstance(current, Struct):
        changes = {
            name: _merge(getattr(new, name), getattr(base, name), getattr(current, name))
            for name in new.__struct_fields__
        }
        return replace(new, **changes)
    if isinstance(new, tuple) and len(base) == len(current):
        candidates = list(zip(base, current, strict=True))
        return tuple(_pop_current(candidates, item) for item in new)
    return new


def _pop_current(candidates: list[tuple[Any, Any]], item: Any) -> Any:
    """Pop the existing equivalent of an unchanged list item. Return `item` if it is new."""
    for index, (base, current) in enumerate(candidates):
        if base == item:
            del candidates[index]
            return current
    return item


# The Docker form of a spec with all defaults, used to detect default values.
_DEFAULTS = _all_to_docker(_read({}))
