"""Finds the part of an invalid stack that managers can check, so that one run reports all errors.

The parser replaces invalid values with defaults. Whatever would make a manager reject such a
default, rather than something that the user wrote, is left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import TYPE_CHECKING

from skep.domain.base import replace
from skep.domain.checks.groups import find_problems
from skep.domain.checks.service import check_service, check_shared_ports, check_stack
from skep.domain.options.option import with_value
from skep.domain.options.templates import list_secret_keys, map_strings
from skep.domain.secret_variables import bind_secrets, variable_secrets
from skep.domain.spec.service import DOCKER, Port, ServiceSpec, StackSpec
from skep.domain.spec.storage import MountKind
from skep.errors import Rejected
from skep.stackfile.errors import ErrorCollector
from skep.stackfile.reader import Cursor
from skep.stackfile.service import StackContext

if TYPE_CHECKING:
    from skep.stackfile.stack import ParsedStack

Objects = Set[tuple[str, str]]
"""Networks, volumes, configs and secrets, by kind and full name."""

# With a default in place of one of these keys, a service would be of a different kind, or would run
# on other nodes.
_ESSENTIAL = (
    *("extends", "profiles", "scale", "x-engine", "x-members", "triggers"),
    *("deploy.mode", "deploy.placement", "deploy.replicas", "x-deploy"),
)
_UNKNOWN_IMAGE = "unknown"


def _list_invalid_objects(context: StackContext, problems: ErrorCollector) -> Objects:
    """Return the top-level objects that have an error in their definition."""
    names = {
        "network": {key: item.spec.name for key, item in context.networks.by_key.items()},
        "volume": {key: item.name for key, item in context.volumes.by_key.items()},
        "config": {key: item.name for key, item in context.configs.by_key.items()},
        "secret": {key: item.name for key, item in context.secrets.by_key.items()},
    }
    return {
        (kind, name)
        for kind, by_key in names.items()
        for key, name in by_key.items()
        if problems.has_error_in(f"{kind}s.{key}")
    }


def find_valid_part(
    stack: ParsedStack,
    cursors: Mapping[str, Cursor],
    context: StackContext,
    problems: ErrorCollector,
) -> ParsedStack:
    """Return a stack without its invalid services and objects. It may have no services left.

    `cursors` has the definition of each service, by its full name.
    """
    invalid = {*_list_invalid_objects(context, problems), *stack.undefined}
    return stack._replace(
        spec=_keep_valid(stack.spec, cursors, invalid),
        configs=tuple(item for item in stack.configs if ("config", item.name) not in invalid),
        secrets=tuple(item for item in stack.secrets if ("secret", item.name) not in invalid),
    )


def _keep_valid(stack: StackSpec, cursors: Mapping[str, Cursor], invalid: Objects) -> StackSpec:
    services: dict[str, ServiceSpec] = {}
    published: dict[tuple[int, str], list[tuple[str, Port]]] = {}
    for spec in stack.services:
        cursor = cursors.get(spec.name)
        if cursor is None or _is_unknown(spec, cursor):
            continue
        spec = _without(spec, invalid)
        try:
            check_service(spec)
            check_shared_ports(spec, published, "")
        except Rejected:
            continue
        services[spec.name] = spec
    while names := {problem.service for problem in find_problems(tuple(services.values()))}:
        services = {name: spec for name, spec in services.items() if name not in names}
    mounts = (mount for spec in services.values() for mount in spec.task.run.mounts)
    paths = {mount.project.path for mount in mounts if mount.project}
    part = replace(
        stack,
        services=tuple(services.values()),
        # Affinity rules may name the services that are left out.
        omitted=tuple(sorted({*stack.omitted, *_list_named(services.values())} - services.keys())),
        networks=tuple(item for item in stack.networks if ("network", item.name) not in invalid),
        dependencies=tuple(
            item for item in stack.dependencies if {item.service, item.on} <= services.keys()
        ),
        preserve_replicas=tuple(name for name in stack.preserve_replicas if name in services),
        local_paths=tuple(local for local in stack.local_paths if local.path in paths),
    )
    try:
        check_stack(part)
    except Rejected:
        return StackSpec(name=stack.name)
    return part


def _list_named(specs: Iterable[ServiceSpec]) -> set[str]:
    return {rule.service for spec in specs for rule in spec.task.placement.affinity}


def _is_unknown(spec: ServiceSpec, cursor: Cursor) -> bool:
    """Return whether an error leaves it unclear how or where a service runs."""
    # Members are checked against the data that they have.
    essential = (*_ESSENTIAL, "volumes") if spec.has_members else _ESSENTIAL
    return cursor.path in cursor.source.incomplete or any(
        cursor.source.problems.has_error_in(f"{cursor.path}.{key}") for key in essential
    )


def _without(spec: ServiceSpec, invalid: Objects) -> ServiceSpec:
    uses = variable_secrets(spec.task.run)
    keys = {key for key, use in uses.items() if ("secret", use.name) in invalid}
    # Managers would look for the secret of a variable that has lost its reference.
    run = map_strings(
        spec.task.run, lambda text, _: "" if keys.intersection(list_secret_keys(text)) else text
    )
    run = bind_secrets(run)
    run = replace(
        run,
        image=run.image or (_UNKNOWN_IMAGE if spec.task.engine == DOCKER else ""),
        configs=tuple(use for use in run.configs if ("config", use.name) not in invalid),
        secrets=tuple(use for use in run.secrets if ("secret", use.name) not in invalid),
        mounts=tuple(
            mount
            for mount in run.mounts
            if mount.kind is not MountKind.VOLUME or ("volume", mount.source) not in invalid
        ),
    )
    networks = tuple(use for use in spec.task.networks if ("network", use.network) not in invalid)
    return with_value(with_value(spec, "task.run", run), "task.networks", networks)
