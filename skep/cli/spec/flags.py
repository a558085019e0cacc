"""Conversion of the options of `service create` and `service update` to a spec. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from skep.cli.errors import Exit, Failure
from skep.cli.parser.service_options import (
    ServiceCreateOptions,
    ServiceSpecOptions,
    ServiceUpdateOptions,
)
from skep.cli.spec import lists
from skep.cli.spec.lists import named_values, read
from skep.domain import wire_text
from skep.domain.base import pairs, replace
from skep.domain.options import values
from skep.domain.options.containertypes import NETWORK_MODES
from skep.domain.options.option import Shape, value_at, with_value
from skep.domain.options.ports import port_text
from skep.domain.options.service import PLAIN, SERVICE
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.modes import NO_REPLICAS
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    EndpointMode,
    Fencing,
    HealthCheck,
    NetworkUse,
    PortMode,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.stackfile.logs import OWN_DRIVERS

# Options of `service update` that don't describe the service.
_OF_THE_COMMAND = frozenset(
    [
        "ref",
        "cluster",
        "managers_address",
        "context",
        "detach",
        "timeout",
        "quiet",
        "rollback",
        "no_resolve_image",
    ]
)
# Parts of what an option says that its problem names itself.
_OBVIOUS = ("name", "network", "published")
_HEALTH = "task.run.health."
_SCHEDULE = "schedule."

Edit = Callable[[ServiceSpec], ServiceSpec]


def created(options: ServiceCreateOptions, engine: str = PROCESS) -> ServiceSpec:
    """The spec that `service create` asks for, run by this engine. Raises Failure."""
    # A container without a stop signal uses its image's.
    bare = RunSpec(stop_signal="") if engine == DOCKER else RunSpec()
    run = replace(bare, **_new_command(options, engine))
    mode = ServiceMode.REPLICATED_JOB if options.schedule else ServiceMode.REPLICATED
    spec = ServiceSpec(name=options.name, task=TaskSpec(run=run, engine=engine), mode=mode)
    return _described(options)(_listed(spec, lists.changes(options, is_new=True)))


def edited(options: ServiceUpdateOptions) -> Edit:
    """The change that `service update` makes to a spec. Raises Failure; so does the change, if
    it doesn't fit the spec."""
    command = _command(options)
    changes = lists.changes(options, is_new=False)
    describe = _described(options)

    def edit(spec: ServiceSpec) -> ServiceSpec:
        task = spec.task
        task = replace(
            task,
            run=replace(task.run, **command),
            force_update=task.force_update + (1 if options.force else 0),
        )
        return describe(_listed(replace(spec, task=task), changes))

    return edit


def missing(options: ServiceUpdateOptions, spec: ServiceSpec) -> list[str]:
    """A line for each item that `service update` should remove and that the spec doesn't have.
    Raises Failure."""
    spec = _with_modes_as_networks(spec)
    return [line for each in lists.changes(options, is_new=False) for line in each.missing(spec)]


def by_option(message: str, *, is_new: bool) -> str:
    """Replace the field in a manager's message about a spec with the option that sets it: of
    `service create` if `is_new`, else of `service update`."""
    path, problem = wire_text.split_subject(message)
    path = re.sub(r"\[[0-9]+\]", "", path.removeprefix("spec."))
    flags = {
        option.field: f"--{flag.name}{'-add' if flag.removal and not is_new else ''}"
        for option in SERVICE
        if (flag := option.flag)
    }
    flags["task.run.container.network_mode"] = flags["task.networks"]
    known = [field for field in flags if f"{path}.".startswith(f"{field}.")]
    if not problem or not known:
        return message
    field = max(known, key=len)
    rest = path[len(field) + 1 :]
    return f"{flags[field]}{f' {rest}' if rest and rest not in _OBVIOUS else ''}: {problem}"


def is_empty(options: ServiceUpdateOptions) -> bool:
    """Whether `service update` was given nothing that describes a service."""
    given = (value for name, value in vars(options).items() if name not in _OF_THE_COMMAND)
    # A 0 is a value, and so is the "false" that switches something off.
    return all(value is None or value == [] for value in given)


# ---------------------------------------------------------------------------------- what is run


def _new_command(options: ServiceCreateOptions, engine: str) -> dict[str, Any]:
    """The command of a new service. For containers, the first word is the image, unless --image
    is given."""
    words = tuple(options.command)
    if engine != DOCKER:
        if not words:
            raise Failure("what to run is missing; add it after the options", Exit.USAGE)
        return {"args": words}
    if options.image is not None:
        return {"args": words}
    if not words:
        raise Failure("the image is missing; name it after the options", Exit.USAGE)
    return {"image": words[0], "args": words[1:]}


def _command(options: ServiceUpdateOptions) -> dict[str, Any]:
    """The new command. Words after "--" replace everything; --args keeps the entrypoint, as in
    Docker."""
    if options.command and options.args is not None:
        raise Failure("--args and a command after '--' exclude each other", Exit.USAGE)
    if options.command:
        return {"command": (), "args": tuple(options.command)}
    if options.args is not None:
        return {"args": read("--args", options.args, values.words_with_templates)}
    return {}


# ------------------------------------------------------------------------------------- networks


def _listed(spec: ServiceSpec, changes: Iterable[lists.Change]) -> ServiceSpec:
    spec = _with_modes_as_networks(spec)
    for change in changes:
        spec = change.apply(spec)
    networks = spec.task.networks
    modes = [use.network for use in networks if use.network in NETWORK_MODES]
    if modes and len(networks) > 1:
        raise Failure(f"--network {modes[0]} can't be had with other networks", Exit.USAGE)
    return _networked(spec, modes[0], ()) if modes else spec


def _with_modes_as_networks(spec: ServiceSpec) -> ServiceSpec:
    """The spec with its network mode among the networks, as options have it."""
    mode = spec.task.run.container.network_mode
    return _networked(spec, "", (NetworkUse(network=mode),)) if mode else spec


def _networked(spec: ServiceSpec, mode: str, networks: tuple[NetworkUse, ...]) -> ServiceSpec:
    spec = with_value(spec, "task.run.container.network_mode", mode)
    return replace(spec, task=replace(spec.task, networks=networks))


# ---------------------------------------------------------------------- what both commands have


def _described(options: ServiceSpecOptions) -> Edit:
    """The changes for options that both commands have. Other settings stay as they are."""
    given = _given(options)
    is_tested = any(field.startswith(_HEALTH) for field, _ in given)
    if is_tested and options.no_healthcheck:
        raise Failure("--no-healthcheck and --health-... exclude each other", Exit.USAGE)

    def describe(spec: ServiceSpec) -> ServiceSpec:
        if options.no_healthcheck:
            spec = with_value(spec, "task.run.health", HealthCheck(test=("NONE",)))
        elif is_tested:
            spec = _with_health(spec, has_test=f"{_HEALTH}test" in dict(given))
        if any(field.startswith(_SCHEDULE) for field, _ in given):
            spec = _with_schedule(spec, dict(given).get(f"{_SCHEDULE}cron"))
        for field, value in given:
            if spec.schedule is not None or not field.startswith(_SCHEDULE):
                spec = with_value(spec, field, value)
            if field == "task.stop_after_disconnect_ns":
                spec = replace(spec, fencing=Fencing.KEEP if value is None else None)
        run = _with_log(spec.task.run, options.log_driver, options.log_opt)
        capable = _with_capabilities(run.container, options.cap_add, options.cap_drop)
        spec = with_value(spec, "task.run", replace(run, container=capable))
        _check_endpoint_mode(spec)
        if not spec.mode.is_counted and options.replicas is not None:
            raise Failure(f"--replicas: {NO_REPLICAS}", Exit.USAGE)
        return spec

    return describe


def _given(options: ServiceSpecOptions) -> list[tuple[str, Any]]:
    """The fields whose options were given, with their new values. Lists and the log driver are
    handled elsewhere."""
    found = []
    for option in SERVICE:
        flag, of = option.flag, option.type
        if flag is None or flag.removal or of.shape is Shape.LIST or flag.name == "log-driver":
            continue
        value = getattr(options, flag.name.replace("-", "_"), None)
        if value is None:
            continue
        if isinstance(value, str):
            value = read(f"--{flag.name}", value, of.parse)
        found.append((option.field, value_at(PLAIN, option.field) if value is None else value))
    return found


def _check_endpoint_mode(spec: ServiceSpec) -> None:
    """As in Swarm, a port that every node listens on needs a virtual address behind it."""
    published = [port for port in spec.ports if port.mode is PortMode.INGRESS]
    if spec.endpoint_mode is EndpointMode.DNSRR and published:
        raise Failure(
            f"in endpoint mode dnsrr no port can be published on every node, but "
            f"{port_text(published[0])} is; publish it with mode=host, or use --endpoint-mode vip",
            Exit.USAGE,
        )


def _with_health(spec: ServiceSpec, *, has_test: bool) -> ServiceSpec:
    """The spec with a health check to change."""
    old = spec.task.run.health
    if old is not None and old.test != ("NONE",):
        return spec
    if spec.task.engine != DOCKER and not has_test:
        raise Failure("there is no health check to change; add --health-cmd", Exit.USAGE)
    # Without a test of its own a container has its image's.
    return with_value(spec, "task.run.health", replace(old or HealthCheck(), test=()))


def _with_schedule(spec: ServiceSpec, cron: str | None) -> ServiceSpec:
    """The spec with a schedule to change; an empty cron line removes the schedule."""
    if cron == "":
        return replace(spec, schedule=None)
    if spec.schedule is None and cron is None:
        raise Failure("there is no schedule to change; add --schedule", Exit.USAGE)
    return replace(spec, schedule=spec.schedule or Schedule(cron=""))


def _with_log(run: RunSpec, driver: str | None, texts: Sequence[str]) -> RunSpec:
    """Apply --log-driver and --log-opt. As in Docker, a new driver starts without the old one's
    options. Raises Failure."""
    container, given = run.container, named_values("--log-opt", texts)
    if driver is not None:
        driver = "" if driver in OWN_DRIVERS else driver
        container = replace(container, log_driver=driver, log_options=())
    if container.log_driver:
        options = pairs((*container.log_options, *given))
        return replace(run, container=replace(container, log_options=options))
    kept = {
        option.key.rpartition(".")[2]: option
        for option in SERVICE
        if option.field.startswith("task.run.log.")
    }
    log = run.log
    for name, text in given:
        if name not in kept:
            raise Failure(f"--log-opt: '{name}' is not one of {', '.join(kept)}", Exit.USAGE)
        value = read(f"--log-opt {name}", text, kept[name].type.parse)
        log = replace(log, **{kept[name].field.rpartition(".")[2]: value})
    return replace(run, container=container, log=log)


# ------------------------------------------------------------------------------- capabilities


def _with_capabilities(
    of: ContainerSpec, added: Sequence[str], dropped: Sequence[str]
) -> ContainerSpec:
    """Apply --cap-add and --cap-drop, by Docker's rules: adding a dropped capability, or
    dropping an added one, restores the image's setting; adding and dropping the same one adds
    it; RESET discards earlier settings."""
    if not (added or dropped):
        return of
    new_adds, new_drops = _by_capability(added), _by_capability(dropped)
    adds = {} if new_adds.pop("RESET", None) else _by_capability(of.cap_add)
    drops = {} if new_drops.pop("RESET", None) else _by_capability(of.cap_drop)
    for name, text in new_drops.items():
        if name not in new_adds and adds.pop(name, None) is None:
            drops.setdefault(name, text)
    for name, text in new_adds.items():
        if drops.pop(name, None) is None:
            adds.setdefault(name, text)
    return replace(of, cap_add=_all_or(adds), cap_drop=_all_or(drops))


def _by_capability(texts: Iterable[str]) -> dict[str, str]:
    """The texts by capability, without regard to case and the prefix CAP_."""
    return {text.upper().removeprefix("CAP_"): text for text in texts}


def _all_or(capabilities: dict[str, str]) -> tuple[str, ...]:
    return ("ALL",) if "ALL" in capabilities else tuple(capabilities.values())
