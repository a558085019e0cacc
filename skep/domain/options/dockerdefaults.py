"""Determines which service settings the Docker API returns, matching Swarm.

Responses include non-default settings, and defaults that the client set explicitly. If an explicit
default were missing, Ansible would report a change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.options.option import find, put

_POLICY = ("Parallelism", "FailureAction", "MaxFailureRatio", "Order")
# Settings that are always returned when their parent object is present, by the object's path.
_COMPANIONS = {
    "TaskTemplate.ContainerSpec.Privileges": (
        *("CredentialSpec", "SELinuxContext", "NoNewPrivileges"),
    ),
    "TaskTemplate.RestartPolicy": ("Condition", "MaxAttempts"),
    "UpdateConfig": _POLICY,
    "RollbackConfig": _POLICY,
}
_SECURITY_MODES = (
    "TaskTemplate.ContainerSpec.Privileges.AppArmor.Mode",
    "TaskTemplate.ContainerSpec.Privileges.Seccomp.Mode",
)
REMEMBERED = (
    *_COMPANIONS,
    *_SECURITY_MODES,
    "TaskTemplate.ContainerSpec.DNSConfig",
    "TaskTemplate.ContainerSpec.StopGracePeriod",
    "TaskTemplate.RestartPolicy.Delay",
    "TaskTemplate.RestartPolicy.Window",
    "UpdateConfig.Monitor",
    "RollbackConfig.Monitor",
)
"""Objects and settings for which Swarm distinguishes "unset" from the default value."""

INSERTED = tuple(
    path for path in REMEMBERED if "Privileges" not in path and not path.endswith("Window")
)
"""The settings that Swarm inserts for clients that request defaults."""

# The Docker CLI always sends these, so clients expect them.
_ALWAYS = (
    *("Labels", "Mode", "EndpointSpec.Mode", "TaskTemplate.Runtime", "TaskTemplate.ForceUpdate"),
    *("TaskTemplate.ContainerSpec.Image", "TaskTemplate.ContainerSpec.Isolation"),
)
_OBJECTS = (
    *("TaskTemplate.Resources.Limits", "TaskTemplate.Resources.Reservations"),
    "TaskTemplate.Placement",
)


def without_defaults(
    spec: Mapping[str, Any], defaults: Mapping[str, Any], written: tuple[str, ...]
) -> dict[str, Any]:
    """Return a Docker service spec without the values that equal `defaults`.

    Paths in `written` are included even if they have their default value.
    """
    result = _differences(spec, defaults)
    for path in _OBJECTS:
        put(result, path, {})
    for path in (*_ALWAYS, *written):
        value = find(spec, path)
        put(result, path, {} if isinstance(value, Mapping) and path in REMEMBERED else value)
    for path, names in _COMPANIONS.items():
        if find(result, path) is not None:
            for name in names:
                put(result, f"{path}.{name}", find(spec, f"{path}.{name}"))
    return result


def written_defaults(sent: Any, shown: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the explicitly set defaults: settings that are in `sent` but omitted from `shown`."""
    return tuple(
        path for path in REMEMBERED if find(sent, path) is not None and find(shown, path) is None
    )


def _differences(spec: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    result = {}
    for name, value in spec.items():
        default = defaults.get(name)
        if isinstance(value, Mapping) and isinstance(default, Mapping):
            value = _differences(value, default)
            if value:
                result[name] = value
        elif value != default:
            result[name] = value
    return result
