"""Convert a service of a stack file to a `ServiceSpec`."""

from __future__ import annotations

import re
from dataclasses import replace as with_place
from typing import Any, NamedTuple

from skep.domain.base import Pairs, pairs
from skep.domain.checks.service import check_service
from skep.domain.options import values
from skep.domain.options.option import with_value
from skep.domain.options.service import SCHEDULE, SERVICE
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.routing import LABEL_PREFIX
from skep.domain.spec.service import (
    DOCKER,
    ENGINES,
    NetworkUse,
    PortMode,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
)
from skep.domain.spec.storage import BACKUP_LABEL, FileReference
from skep.errors import Rejected
from skep.stackfile import container, keys, nodes, run
from skep.stackfile.build import IMAGE, PULL_POLICY, ImageBuild, read_build
from skep.stackfile.deploy import check_replicas, deploy_values, warn_of_unwatched
from skep.stackfile.errors import StackFileError
from skep.stackfile.files import Files, SentFiles
from skep.stackfile.logs import read_log
from skep.stackfile.mounts import are_volumes, read_mounts
from skep.stackfile.networks import Networks
from skep.stackfile.order import job_values
from skep.stackfile.plaintexts import with_plain_braces
from skep.stackfile.ports import PlacedPort, read_ports
from skep.stackfile.reader import Fields, Place, Readers
from skep.stackfile.volumes import Volumes

BRIDGE = "bridge"
_MODE = "task.run.container.network_mode"
_MAC_ADDRESS = "task.run.container.mac_address"
# These depend on other keys, and are read separately.
_APART = (
    *("task.run.env", "task.run.mounts", "task.run.configs", "task.run.secrets", "task.networks"),
    *("task.run.container.labels", "task.placement.platforms", "ports"),
    "task.stop_after_disconnect_ns",
)
_OPTIONS = tuple(option for option in SERVICE if option.field not in _APART)
_READERS: Readers = {**run.READERS, **container.READERS}


class ReadService(NamedTuple):
    """A service, the places of its ports, whether the file specifies its number of replicas, and
    how its image is built, if it is."""

    spec: ServiceSpec
    ports: list[PlacedPort]
    is_scaled: bool
    build: ImageBuild | None = None


class Parts(NamedTuple):
    """The parts of a stack that its services can refer to. `completed` are the services whose
    completion others wait for, by their full names."""

    stack_name: str
    networks: Networks
    volumes: Volumes
    configs: Files
    secrets: Files
    completed: frozenset[str] = frozenset()


def read_service(place: Place, name: str, parts: Parts) -> ReadService:
    """The service at this place, with its full name. Errors are recorded, and invalid values have
    their defaults in the result."""
    problems = place.source.problems
    before = problems.count
    place = with_engine(place)
    fields = place.fields(_section(place))
    deployed = fields.section("deploy", keys.DEPLOY)
    is_job = "x-schedule" in fields
    usual = ServiceMode.REPLICATED_JOB if is_job else ServiceMode.REPLICATED
    found: dict[str, Any] = {"mode": usual}
    found |= fields.values(_OPTIONS, _READERS) | deploy_values(fields, deployed)
    if name in parts.completed:
        nothing: dict[str, Any] = {}
        found |= place.attempt(lambda _: job_values(fields, deployed, found), nothing)
    found |= _values(place, fields)
    place.attempt(lambda at: run.check_command(at, fields, found), None)
    build = _build(fields, found, name, parts) if place.source.can_build else None
    no_ports: list[PlacedPort] = []
    ports = fields.read("ports", read_ports, no_ports)
    if place.engine == DOCKER:
        found |= container.container_values(fields, found) | _mounted(fields, parts)
    elif "volumes" in fields:
        sent = SentFiles(parts.configs, parts.secrets)
        found["task.run.mounts"] = read_mounts(fields, parts.volumes, sent)
    found["labels"] = _with_routes(fields, found)
    if "x-backup" in fields:
        commands = fields.several("x-backup", _backup_commands)
        found["labels"] = pairs({**dict(found["labels"]), **commands})
    found |= _networked(place, fields, found, name, parts)
    if ports and found.get(_MODE) == "host":
        fields["ports"].warn(
            "has no effect here: the service has its node's network, and is reached there on the "
            "ports that its program opens"
        )
        ports = no_ports
    found["ports"] = tuple(port for port, _ in ports)
    if found["mode"] is not ServiceMode.REPLICATED:
        found.pop("fencing", None)  # Only replicated services are fenced by default.
    spec = _made(place, name, found)
    # For processes, templates are allowed in the command and health test as well.
    if not fields.read("x-template", Place.truth, place.engine != DOCKER):
        spec = with_value(spec, "task.run", with_plain_braces(spec.task.run))
    if place.engine != DOCKER:
        fields.read("labels", _container_labels, None)
    is_scaled = check_replicas(fields, deployed, spec.mode)
    if problems.count == before:
        _check_whole(place, spec)
        _warn(deployed, spec, ports)
    return ReadService(spec, ports, is_scaled, build)


def _build(fields: Fields, found: dict[str, Any], name: str, parts: Parts) -> ImageBuild | None:
    """How the service's image is built. It gets its name in `found`, where the digest is missing
    until then, and nodes look for it nowhere but in the cluster."""
    at, policy = fields.get("build"), fields.get("pull_policy")
    if at is None and policy is not None and policy.text().strip() == container.BUILD:
        policy.refuse_deploy("nothing says how the image is built; add 'build'")
    if at is None:
        return None
    build = at.attempt(lambda at: read_build(at, name, parts.stack_name, parts.secrets), None)
    if build is not None:
        build = fields.read("image", build.called, build)
        build = build._replace(platform=fields.read("platform", Place.text, ""))
        found |= {IMAGE: build.own_image, PULL_POLICY: None}
    return build


def _section(place: Place) -> keys.Section:
    """The keys of a service. Processes may have named volumes, and nothing else mounted."""
    if place.engine == DOCKER or not isinstance(place.node, nodes.Mapping):
        return keys.SERVICE
    found = {key.text: value for key, value in place.entries()}
    is_process = "image" not in found and "volumes" in found
    return (
        keys.SERVICE_WITH_VOLUMES if is_process and are_volumes(found["volumes"]) else keys.SERVICE
    )


def _backup_commands(place: Place) -> dict[str, str]:
    """The labels with the commands that `skep volume backup` runs in a task."""
    fields = place.fields(keys.BACKUP)
    return {
        BACKUP_LABEL + name: fields[name].text() for name in ("before", "after") if name in fields
    }


def _values(place: Place, fields: Fields) -> dict[str, Any]:
    """Read settings that depend on several keys, by fields of the spec."""
    found: dict[str, Any] = {"task.run.env": run.environment(place, fields)}
    if "healthcheck" in fields:
        found["task.run.health"] = fields.read("healthcheck", run.health, None)
    if "x-schedule" in fields:
        found["schedule"] = fields.read("x-schedule", _schedule, None)
    return found | fields.several("logging", read_log)


def _schedule(place: Place) -> Schedule:
    own: Readers = {"deadline_ns": lambda at: at.parsed(values.duration_ns)}
    found = place.fields(keys.SCHEDULE).values(SCHEDULE, own)
    if "cron" not in found:
        raise place.error('cron is missing; write one such as cron: "0 3 * * *"')
    return Schedule(**found)


def _mounted(fields: Fields, parts: Parts) -> dict[str, Any]:
    sent = SentFiles(parts.configs, parts.secrets)
    none: tuple[FileReference, ...] = ()
    return {
        "task.run.mounts": read_mounts(fields, parts.volumes, sent),
        "task.run.configs": (*fields.read("configs", parts.configs.uses, none), *sent.configs),
        "task.run.secrets": (*fields.read("secrets", parts.secrets.uses, none), *sent.secrets),
    }


def _made(place: Place, name: str, found: dict[str, Any]) -> ServiceSpec:
    """The spec with these values; None keeps the default."""
    # A container without a stop signal uses its image's.
    bare = RunSpec(stop_signal="") if place.engine == DOCKER else RunSpec()
    spec = ServiceSpec(name=name, task=TaskSpec(run=bare, engine=place.engine))
    for field, value in found.items():
        if value is not None:
            spec = with_value(spec, field, value)
    return spec


# ------------------------------------------------------------------------------------- networks


def _networked(
    place: Place, fields: Fields, found: dict[str, Any], name: str, parts: Parts
) -> dict[str, Any]:
    """The networks of a service, or its network mode."""
    networks, at = parts.networks, fields.get("networks")
    short_name = name.removeprefix(f"{parts.stack_name}_")
    mode = found.get(_MODE)
    if mode == BRIDGE and at is None and "ports" in fields:
        fields["network_mode"].warn(
            "has no effect here: published ports lead to tasks on all nodes, and need a network of "
            "the cluster; the service is on the stack's default one"
        )
        return {_MODE: None, "task.networks": networks.uses(None, short_name)}
    if mode:
        if at is not None:
            at.source.problems.add(
                at.error(
                    f"network_mode '{mode}' is a node-local network and can't be combined with "
                    "'networks'; remove one of them"
                )
            )
        return {}
    no_uses: tuple[NetworkUse, ...] = ()
    used = place.attempt(lambda _: networks.uses(at, short_name), no_uses)
    if place.engine == DOCKER:
        if "ports" in fields or len(used) > 1:
            used = _besides_bridge(place, networks, used) or networks.uses(None, short_name)
        # The external networks `host`, `none` and `bridge` mean the same as `network_mode`.
        modes = [use.network for use in used if networks.is_of_the_node(use.network)]
        if modes and len(used) > 1:
            place.source.problems.add(
                place.error(
                    f"'{modes[0]}' is a node-local network and can't be combined with others; "
                    "remove the others"
                )
            )
        if modes:
            return {_MODE: modes[0]}
        if found.get(_MAC_ADDRESS):
            fields["mac_address"].warn(
                "has no effect here: the cluster assigns MAC addresses on its networks"
            )
            return {"task.networks": used, _MAC_ADDRESS: None}
    return {"task.networks": used}


def _besides_bridge(
    place: Place, networks: Networks, used: tuple[NetworkUse, ...]
) -> tuple[NetworkUse, ...]:
    """The networks of a service without the external network `bridge`. Swarm needs it for access
    to the outside; Skep's tasks always have that."""
    others = tuple(
        use for use in used if use.network != BRIDGE or not networks.is_of_the_node(BRIDGE)
    )
    if others != used:
        place.warn(f"network '{BRIDGE}' is a node-local network, and has no effect here")
    return others


# --------------------------------------------------------------------------------------- engine


def with_engine(place: Place) -> Place:
    """The place with the engine of its own `x-engine`, if it has one."""
    if isinstance(place.node, nodes.Mapping):
        for key, value in place.entries():
            if key.text == "x-engine" and not value.is_null:
                return with_place(place, engine=value.attempt(_engine, place.engine))
    return place


def image_without_engine(place: Place) -> Place | None:
    """The image of a service that names no engine and would be a process. Such a service is a
    container: its command is meant for the image, and must not run on the node itself."""
    if place.engine == DOCKER or not isinstance(place.node, nodes.Mapping):
        return None
    found = {key.text: value for key, value in place.entries() if not value.is_null}
    return None if "x-engine" in found else found.get("image", found.get("build"))


def _engine(place: Place) -> str:
    word = place.text()
    if word not in ENGINES:
        known = " and ".join(f"'{each}'" for each in ENGINES)
        raise place.error(f"there is no engine '{word[:40]}'; there are {known}")
    return word


# --------------------------------------------------------------------------------------- checks


def _with_routes(fields: Fields, found: dict[str, Any]) -> Pairs:
    """The labels of a service. If it has none for Traefik, those of its containers are its own:
    that is where files for Compose have them."""
    none: Pairs = ()
    own = dict(found.get("labels") or none)
    if not any(name.startswith(LABEL_PREFIX) for name in own):
        labels = fields.read("labels", Place.labels, none)
        own |= {name: value for name, value in labels if name.startswith(LABEL_PREFIX)}
    return pairs(own)


def _container_labels(place: Place) -> None:
    if not all(name.startswith(LABEL_PREFIX) for name, _ in place.labels()):
        place.warn(
            "labels here are a container's, and there is none; use deploy.labels to label the "
            "service"
        )


def _warn(deployed: Fields, spec: ServiceSpec, ports: list[PlacedPort]) -> None:
    """Warn of updates that can't work as the service expects."""
    health = spec.task.run.health
    for name in ("update_config", "rollback_config"):
        is_updated = name in deployed and not spec.mode.is_job
        if is_updated and (health is None or health.test == run.NO_TEST):
            warn_of_unwatched(deployed.section(name, keys.SECTIONS[f"deploy.{name}"]))
    held = [at for port, at in ports if port.mode is PortMode.HOST]
    if held and UpdateOrder.START_FIRST in (spec.update.order, spec.rollback.order):
        held[0].warn(
            "start-first, but the old task holds this port of its node: it is stopped first"
        )


def _check_whole(place: Place, spec: ServiceSpec) -> None:
    """Apply the checks of the cluster to the complete spec."""
    try:
        check_service(spec, spec.name)
    except Rejected as error:
        if error.field == f"{spec.name}.name" or error.field.startswith(f"{spec.name}.ports"):
            # The caller knows all services, and reports invalid names and conflicting ports.
            return
        text = str(error).removeprefix(f"{error.field}: ")
        field = error.field.removeprefix(f"{spec.name}.")
        place.source.problems.add(_blamed(place, field, text))


def _keys() -> dict[str, str]:
    """The keys of a file for the fields of a spec, and for the structs that have them."""
    found: dict[str, str] = {}
    for option in SERVICE:
        field, key = option.field, option.key
        while field and key:
            found.setdefault(field, key)
            field, key = field.rpartition(".")[0], key.rpartition(".")[0]
    return found


_KEYS = _keys()


def _blamed(place: Place, field: str, text: str) -> StackFileError:
    """The error, at the place that the field of a spec was read from."""
    known = [each for each in _KEYS if re.match(rf"{re.escape(each)}(?![a-z_])", field)]
    if not known:
        return place.deploy_error(text)
    longest = max(known, key=len)
    path = _KEYS[longest]
    for name in path.split("."):
        place = _child(place, name)
    last = re.match(r"\[([0-9]+)\]|\.([^\[\].]+)", field.removeprefix(longest))
    if last:
        place = _child(place, last[1] or last[2])
    return place.deploy_error(f"{path}: {text}")


def _child(place: Place, name: str) -> Place:
    """The value at a name or an index; the place itself if there is none."""
    if place.is_list:
        items = place.items()
        if name.isdecimal() and int(name) < len(items):
            return items[int(name)]
        for item in items:
            node = item.node
            if isinstance(node, nodes.Scalar) and node.text.partition("=")[0] == name:
                return item
    elif not place.is_scalar:
        for key, value in place.entries():
            if key.text == name:
                return value
    return place
