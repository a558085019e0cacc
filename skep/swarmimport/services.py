"""Convert Swarm services to Skep specs, and report the settings that are not supported."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

from skep.domain.base import Pairs, replace
from skep.domain.options.constraints import parse_constraint
from skep.domain.options.docker import service_from_docker
from skep.domain.options.dockervalues import BadField
from skep.domain.options.option import with_value
from skep.domain.options.values import BadValue
from skep.domain.spec.service import NetworkUse, ServiceMode, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import FileReference, Mount
from skep.domain.volumes import is_node_local
from skep.errors import Rejected
from skep.stackfile.networks import DEFAULT
from skep.swarmimport.inventory import Row, Swarm, networks_of

# Labels added by `docker stack deploy`. Skep stores stacks as objects and does not need them.
_LABELS = (STACK_LABEL, "com.docker.stack.image")


class ImportedService(NamedTuple):
    """A service converted from Swarm."""

    source: str
    """The service's name in the Swarm."""
    spec: ServiceSpec
    unsupported: tuple[str, ...]
    """Settings that were omitted because Skep does not support them."""
    hints: tuple[str, ...]
    """Notes that the user should read before deploying the service."""


_UNSET = "task.run.health.unset"


def read_service(
    swarm: Swarm, row: Row, stack: str, name: str
) -> tuple[ImportedService | None, list[str]]:
    """Convert a Swarm service, giving it the new name `name`.

    Returns:
        The service, or None if it cannot be converted, and its unsupported settings.
    """
    data = dict(row["Spec"])
    source = data["Name"]
    if "ContainerSpec" not in data["TaskTemplate"]:
        return None, ["it runs an engine plugin; install the plugin on the nodes instead"]
    data["TaskTemplate"] = {**data["TaskTemplate"], "Networks": networks_of(data)}
    data.pop("Networks", None)
    network_names = {network["Id"]: network["Name"] for network in swarm.networks}

    def read(data: Row) -> ServiceSpec:
        spec = service_from_docker(data, network_name=lambda ref: network_names.get(ref, ref))
        # Explicit defaults matter only to Docker clients, and stack files cannot express them.
        spec = replace(spec, written_defaults=())
        health = spec.task.run.health
        return with_value(spec, _UNSET, ()) if health is not None and health.test else spec

    spec, unsupported = read_leniently(read, data)
    if spec is None:
        return None, unsupported
    spec = _normalize_networks(_without_swarm_fields(replace(spec, name=name)), stack)
    spec = with_value(
        spec,
        "task.placement.constraints",
        tuple(
            _convert_constraint(swarm, constraint) for constraint in spec.task.placement.constraints
        ),
    )
    hints: list[str] = []
    if spec.mode.is_job:
        hints.append("this is a job, so deploying it runs it again")
    spec = _pin_to_volume_node(swarm, row["ID"], spec, hints)
    return ImportedService(source, spec, tuple(unsupported), tuple(hints)), unsupported


def without_stack_labels(labels: Pairs) -> Pairs:
    """Return the labels without the ones that `docker stack deploy` adds."""
    return tuple(pair for pair in labels if pair[0] not in _LABELS)


def _without_swarm_fields(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec without the IDs, labels and other values that are specific to the Swarm."""
    run = spec.task.run
    run = replace(
        run,
        configs=tuple(map(_without_id, run.configs)),
        secrets=tuple(map(_without_id, run.secrets)),
        mounts=tuple(map(_without_mount_defaults, run.mounts)),
        container=replace(run.container, labels=without_stack_labels(run.container.labels)),
    )
    platforms = spec.task.placement.platforms
    if len(platforms) > 1:
        # The Docker CLI lists the image's platforms here, which Skep nodes check themselves.
        spec = with_value(spec, "task.placement.platforms", ())
    task = replace(spec.task, run=run, force_update=0)
    return replace(spec, task=task, labels=without_stack_labels(spec.labels))


def _without_mount_defaults(mount: Mount) -> Mount:
    driver = "" if mount.driver == "local" else mount.driver
    return replace(mount, driver=driver, labels=without_stack_labels(mount.labels))


def _without_id(use: FileReference) -> FileReference:
    return replace(use, id="")


def _normalize_networks(spec: ServiceSpec, stack: str) -> ServiceSpec:
    """Normalize a service's networks as a stack file would.

    A service with no networks joins the stack's default network, and its short name is an alias.
    """
    uses = spec.task.networks
    if spec.task.run.container.network_mode:
        return with_value(spec, "task.networks", ())
    short_name = spec.name.removeprefix(f"{stack}_")
    attachments = [
        replace(use, aliases=tuple(dict.fromkeys((short_name, *use.aliases))))
        for use in uses or (NetworkUse(network=f"{stack}_{DEFAULT}"),)
    ]
    return with_value(
        spec, "task.networks", tuple(sorted(attachments, key=lambda use: use.network))
    )


def _convert_constraint(swarm: Swarm, text: str) -> str:
    """Rewrite a constraint so that it matches the same nodes in Skep.

    In Skep, nodes have different IDs, and their hostnames have no domain.
    """
    try:
        constraint = parse_constraint(text)
    except Rejected:
        # Stack file validation reports the error.
        return text
    key, operator = constraint.key.lower(), "==" if constraint.is_equal else "!="
    hostname = swarm.hostname(constraint.value) if key == "node.id" else ""
    if key == "node.hostname":
        hostname = constraint.value.partition(".")[0]
    return f"node.hostname {operator} {hostname}" if hostname else text


# -------------------------------------------------------------------------------- data of volumes


def _pin_to_volume_node(
    swarm: Swarm, service_id: str, spec: ServiceSpec, hints: list[str]
) -> ServiceSpec:
    """Constrain a service to the node that holds its volume data.

    Skep cannot know that node before the service's first task has run.
    """
    volumes = list(_volumes(spec.task.run.mounts))
    if not volumes or spec.mode is not ServiceMode.REPLICATED:
        return spec
    hosts = sorted(
        {swarm.hostname(task["NodeID"]) for task in swarm.running_tasks(service_id)} - {""}
    )
    names = ", ".join(volumes)
    if len(hosts) != 1:
        where = f"on {', '.join(hosts)}" if hosts else "on the node that ran its last task"
        hints.append(
            f"data in {names} is stored {where}; add a placement constraint for the tasks that "
            "need it"
        )
        return spec
    constraint = f"node.hostname == {hosts[0]}"
    hints.append(
        f"data in {names} is stored on {hosts[0]}, so the service is constrained to that node"
    )
    constraints = spec.task.placement.constraints
    if constraint in constraints:
        return spec
    return with_value(spec, "task.placement.constraints", (*constraints, constraint))


def _volumes(mounts: Iterable[Mount]) -> Iterator[str]:
    for mount in mounts:
        if is_node_local(mount):
            yield f"volume {mount.source}"


T = TypeVar("T")

# Each attempt drops one invalid value. No object has this many values.
_ROUNDS_LIMIT = 1000
# Fields that determine the kind of their parent object.
_KINDS = ("Type", "Protocol", "PublishMode")
_STEP = re.compile(r"([^.\[\]]+)|\[([0-9]+)\]")


def read_leniently(read: Callable[[Any], T], data: Any) -> tuple[T | None, list[str]]:
    """Call `read` on the data, dropping each value that it rejects.

    Returns:
        The result, or None if the data is unusable, and the reason for each rejection.
    """
    data, problems = copy.deepcopy(data), list[str]()
    for _ in range(_ROUNDS_LIMIT):
        try:
            return read(data), problems
        except BadField as error:
            path, reason = error.path, error.problem
        except Rejected as error:
            path, reason = error.field, error.problem
        except BadValue as error:
            path, reason = "", str(error)
        # This advice does not apply, because the value is dropped automatically.
        for advice in ("; leave it out", "; omit this field", "; remove it"):
            reason = reason.removesuffix(advice)
        problems.append(f"{path}: {reason}" if path else reason)
        if not _remove(data, path):
            break
    return None, problems


def _remove(data: Any, path: str) -> bool:
    """Remove the value at a path such as "Mounts[0].Type", and return whether it existed."""
    steps = [name or int(number) for name, number in _STEP.findall(path)]
    if not steps:
        return False
    if len(steps) > 1 and steps[-1] in _KINDS:
        # Drop the whole mount or port, which would otherwise fall back to the default kind.
        steps.pop()
    for step in steps[:-1]:
        data = _child(data, step)
    if _child(data, steps[-1]) is None:
        return False
    del data[_key(data, steps[-1])]
    return True


def _child(data: Any, step: str | int) -> Any:
    key = _key(data, step)
    return None if key is None else data[key]


def _key(data: Any, step: str | int) -> Any:
    """Return the key or index for a path step, ignoring case, or None if there is none."""
    if isinstance(data, dict) and isinstance(step, str):
        return next((key for key in data if key.lower() == step.lower()), None)
    if isinstance(data, list) and isinstance(step, int) and step < len(data):
        return step
    return None
