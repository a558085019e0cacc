"""Reads the services of a Swarm as far as Skep supports them, and lists the rest."""

from __future__ import annotations

import contextlib
import copy
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

from skep.domain.base import Pairs, replace
from skep.domain.options.constraints import parse_constraint
from skep.domain.options.docker import service_from_docker
from skep.domain.options.dockervalues import BadField
from skep.domain.options.option import with_value
from skep.domain.options.service import SERVICE
from skep.domain.options.values import BadValue
from skep.domain.spec.service import NetworkUse, ServiceMode, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import FileReference, Mount
from skep.domain.volumes import is_node_local
from skep.errors import Rejected
from skep.stackfile.logs import OWN_DRIVERS
from skep.stackfile.networks import DEFAULT
from skep.swarmimport.inventory import Row, Swarm, networks_of

# `docker stack deploy` adds them; Skep's stacks are objects of their own.
_LABELS = (STACK_LABEL, "com.docker.stack.image")


class ReadService(NamedTuple):
    """A service with its name in the Swarm. `left_out` lists settings that Skep doesn't support,
    and `hints` what to know before it is deployed."""

    source: str
    spec: ServiceSpec
    left_out: tuple[str, ...]
    hints: tuple[str, ...]


_UNSET = "task.run.health.unset"


def read_service(
    swarm: Swarm, row: Row, stack: str, name: str
) -> tuple[ReadService | None, list[str]]:
    """A service of the Swarm under its name in Skep, and what of it isn't supported. None if it
    can't be taken over at all."""
    data = dict(row["Spec"])
    source = data["Name"]
    if "ContainerSpec" not in data["TaskTemplate"]:
        return None, ["it runs a plugin of the engine; install that on the nodes"]
    data["TaskTemplate"] = {**data["TaskTemplate"], "Networks": networks_of(data)}
    data.pop("Networks", None)
    known = {network["Id"]: network["Name"] for network in swarm.networks}

    def read(data: Row) -> ServiceSpec:
        spec = service_from_docker(data, network_name=lambda ref: known.get(ref, ref))
        # What was written out matters to Docker's clients alone. Stack files have no place for it.
        spec = replace(spec, written_defaults=())
        return spec if spec.task.run.health is None else with_value(spec, _UNSET, ())

    spec, left_out = read_leniently(read, data)
    if spec is None:
        return None, left_out
    spec = _on_networks(_with_log(_without_docker(replace(spec, name=name))), stack)
    spec = with_value(
        spec,
        "task.placement.constraints",
        tuple(_constraint(swarm, each) for each in spec.task.placement.constraints),
    )
    hints: list[str] = []
    if spec.mode.is_job:
        hints.append("it is a job, and deploying it runs it again")
    spec = _at_its_data(swarm, row["ID"], spec, hints)
    return ReadService(source, spec, tuple(left_out), tuple(hints)), left_out


def without_labels(labels: Pairs) -> Pairs:
    """Labels without those that Docker's stacks need."""
    return tuple(pair for pair in labels if pair[0] not in _LABELS)


def _without_docker(spec: ServiceSpec) -> ServiceSpec:
    """The spec without what refers to the Swarm itself."""
    run = spec.task.run
    run = replace(
        run,
        configs=tuple(map(_without_id, run.configs)),
        secrets=tuple(map(_without_id, run.secrets)),
        mounts=tuple(map(_without_usual, run.mounts)),
        container=replace(run.container, labels=without_labels(run.container.labels)),
    )
    platforms = spec.task.placement.platforms
    if len(platforms) > 1:
        # Docker's command lists those of the image, which nodes check themselves.
        spec = with_value(spec, "task.placement.platforms", ())
    task = replace(spec.task, run=run, force_update=0)
    return replace(spec, task=task, labels=without_labels(spec.labels))


def _without_usual(mount: Mount) -> Mount:
    driver = "" if mount.driver == "local" else mount.driver
    return replace(mount, driver=driver, labels=without_labels(mount.labels))


def _without_id(use: FileReference) -> FileReference:
    return replace(use, id="")


def _with_log(spec: ServiceSpec) -> ServiceSpec:
    """The spec with the limits of Docker's usual log drivers as Skep's, which stores the output
    itself."""
    container = spec.task.run.container
    if container.log_driver not in ("", *OWN_DRIVERS):
        return spec
    options = dict(container.log_options)
    for option in SERVICE:
        name = option.key.rpartition(".")[2]
        if option.field.startswith("task.run.log.") and name in options:
            # Docker doesn't start containers with wrong ones.
            with contextlib.suppress(BadValue):
                spec = with_value(spec, option.field, option.type.parse(options[name]))
    spec = with_value(spec, "task.run.container.log_driver", "")
    return with_value(spec, "task.run.container.log_options", ())


def _on_networks(spec: ServiceSpec, stack: str) -> ServiceSpec:
    """The spec with its networks as stack files have them: a service is on the stack's own if it
    names none, and its short name is an alias."""
    uses = spec.task.networks
    if spec.task.run.container.network_mode:
        return with_value(spec, "task.networks", ())
    short_name = spec.name.removeprefix(f"{stack}_")
    found = [
        replace(use, aliases=tuple(dict.fromkeys((short_name, *use.aliases))))
        for use in uses or (NetworkUse(network=f"{stack}_{DEFAULT}"),)
    ]
    return with_value(spec, "task.networks", tuple(sorted(found, key=lambda use: use.network)))


def _constraint(swarm: Swarm, text: str) -> str:
    """A constraint that holds for the same nodes in Skep, where they have other ids, and hostnames
    without a domain."""
    try:
        found = parse_constraint(text)
    except Rejected:
        # The stack file's own check reports it.
        return text
    key, sign = found.key.lower(), "==" if found.is_equal else "!="
    hostname = swarm.hostname(found.value) if key == "node.id" else ""
    if key == "node.hostname":
        hostname = found.value.partition(".")[0]
    return f"node.hostname {sign} {hostname}" if hostname else text


# -------------------------------------------------------------------------------- data of volumes


def _at_its_data(swarm: Swarm, service_id: str, spec: ServiceSpec, hints: list[str]) -> ServiceSpec:
    """The spec with a constraint to the node that has the data of its volumes, which Skep can't
    know before the first task."""
    volumes = list(_volumes(spec.task.run.mounts))
    if not volumes or spec.mode is not ServiceMode.REPLICATED:
        return spec
    hosts = sorted({swarm.hostname(task["NodeID"]) for task in swarm.running(service_id)} - {""})
    names = ", ".join(volumes)
    if len(hosts) != 1:
        where = f"on {', '.join(hosts)}" if hosts else "on the node of its last task"
        hints.append(
            f"the data of {names} is {where}; add a constraint for the tasks that are to have it"
        )
        return spec
    constraint = f"node.hostname == {hosts[0]}"
    hints.append(f"the data of {names} is on {hosts[0]}, so it runs there")
    constraints = spec.task.placement.constraints
    if constraint in constraints:
        return spec
    return with_value(spec, "task.placement.constraints", (*constraints, constraint))


def _volumes(mounts: Iterable[Mount]) -> Iterator[str]:
    for mount in mounts:
        if is_node_local(mount):
            yield f"volume {mount.source}"


T = TypeVar("T")

# More than any object has; each round leaves out one value.
_ROUNDS_LIMIT = 1000
# Fields that say what their object is.
_KINDS = ("Type", "Protocol", "PublishMode")
_STEP = re.compile(r"([^.\[\]]+)|\[([0-9]+)\]")


def read_leniently(read: Callable[[Any], T], data: Any) -> tuple[T | None, list[str]]:
    """Reads the data without the values that `read` refuses, and says why it refuses each. None if
    nothing can be made of it."""
    data, problems = copy.deepcopy(data), list[str]()
    for _ in range(_ROUNDS_LIMIT):
        try:
            return read(data), problems
        except BadField as error:
            path, why = error.path, error.problem
        except Rejected as error:
            path, why = error.field, str(error).removeprefix(f"{error.field}: ")
        except BadValue as error:
            path, why = "", str(error)
        # Nobody has to do it: it is left out here.
        why = why.removesuffix("; leave it out").removesuffix("; omit this field")
        problems.append(f"{path}: {why}" if path else why)
        if not _remove(data, path):
            break
    return None, problems


def _remove(data: Any, path: str) -> bool:
    """Remove the value at a path such as "Mounts[0].Type"; returns whether there was one."""
    steps = [name or int(number) for name, number in _STEP.findall(path)]
    if not steps:
        return False
    if len(steps) > 1 and steps[-1] in _KINDS:
        # Without it, a mount or port would be one of the usual kind.
        steps.pop()
    for step in steps[:-1]:
        data = _inside(data, step)
    if _inside(data, steps[-1]) is None:
        return False
    del data[_key(data, steps[-1])]
    return True


def _inside(data: Any, step: str | int) -> Any:
    key = _key(data, step)
    return None if key is None else data[key]


def _key(data: Any, step: str | int) -> Any:
    """The key or index of a part, whose name may be in another case; None if there is none."""
    if isinstance(data, dict) and isinstance(step, str):
        return next((key for key in data if key.lower() == step.lower()), None)
    if isinstance(data, list) and isinstance(step, int) and step < len(data):
        return step
    return None
