"""Converts the options of `service create` and `service update` to a spec, without I/O."""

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
from skep.cli.spec import autoscale, lists
from skep.cli.spec.lists import named_values, read
from skep.domain.base import pairs, replace
from skep.domain.options import values
from skep.domain.options.containertypes import NETWORK_MODES
from skep.domain.options.option import Shape, value_at, with_value
from skep.domain.options.ports import format_port
from skep.domain.options.service import DEFAULT_SPEC, SERVICE
from skep.domain.spec.container import FILE_LOG_DRIVERS, ContainerSpec
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.modes import NO_REPLICAS, scaling_error
from skep.domain.spec.service import (
    DOCKER,
    INHERITED_TIMINGS,
    PROCESS,
    DisruptionBudget,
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
from skep.errors import relabel_field

# Options of `service update` that do not affect the spec.
_NON_SPEC_OPTIONS = frozenset(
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
        "ignore_budget",
        "accept_new_storage",
        "yes",
    ]
)
# Subfields that are omitted from errors, because the message already identifies them.
_IMPLIED_SUBFIELDS = ("name", "network", "published")
_HEALTH = "task.run.health."
# The checks that a service may lack, by field.
_OPTIONAL_CHECKS = {"ready": "readiness check", "safe_to_stop": "safe-to-stop check"}
_SCHEDULE = "schedule."

Edit = Callable[[ServiceSpec], ServiceSpec]


def build_spec(options: ServiceCreateOptions, engine: str = PROCESS) -> ServiceSpec:
    """Build the spec for `service create` with the given engine. Raises Failure."""
    run = RunSpec(**_new_command(options, engine))
    mode = ServiceMode.REPLICATED_JOB if options.schedule else ServiceMode.REPLICATED
    spec = ServiceSpec(name=options.name, task=TaskSpec(run=run, engine=engine), mode=mode)
    return _shared_edit(options)(_apply_list_changes(spec, lists.changes(options, is_new=True)))


def build_edit(options: ServiceUpdateOptions) -> Edit:
    """Return a function that applies the options of `service update` to a spec.

    Raises Failure for invalid options. The returned function raises Failure if the options conflict
    with the spec.
    """
    command = _command(options)
    changes = lists.changes(options, is_new=False)
    describe = _shared_edit(options)

    def edit(spec: ServiceSpec) -> ServiceSpec:
        task = spec.task
        task = replace(
            task,
            run=replace(task.run, **command),
            force_update=task.force_update + (1 if options.force else 0),
        )
        return describe(_apply_list_changes(replace(spec, task=task), changes))

    return edit


def missing_item_warnings(options: ServiceUpdateOptions, spec: ServiceSpec) -> list[str]:
    """Return a warning for each removal of an item that is not in the spec. Raises Failure."""
    spec = _with_modes_as_networks(spec)
    return [
        line for change in lists.changes(options, is_new=False) for line in change.missing(spec)
    ]


def replace_field_with_flag(message: str, field: str, *, is_new: bool) -> str:
    """Replace the field path in a manager's error message with the flag that sets the field.

    Uses the flags of `service create` if `is_new`, and those of `service update` otherwise.
    """
    path = re.sub(r"\[[0-9]+\]", "", field.removeprefix("spec."))
    flags = {
        option.field: f"--{flag.name}{'-add' if flag.removal and not is_new else ''}"
        # If several flags set a field, the first one is reported.
        for option in reversed(SERVICE)
        if (flag := option.flag)
    }
    flags["task.run.container.network_mode"] = flags["task.networks"]
    flags |= {"autoscale": "--autoscale-*", "autoscale.queue": "--autoscale-queue-*"}
    matches = [prefix for prefix in flags if f"{path}.".startswith(f"{prefix}.")]
    if not matches:
        return message
    prefix = max(matches, key=len)
    rest = path[len(prefix) + 1 :]
    subfield = f" {rest}" if rest and rest not in _IMPLIED_SUBFIELDS else ""
    return relabel_field(message, field, flags[prefix] + subfield)


def is_empty(options: ServiceUpdateOptions) -> bool:
    """Return whether `service update` was given no flags that change the spec."""
    spec_values = (value for name, value in vars(options).items() if name not in _NON_SPEC_OPTIONS)
    # 0 and false count as values.
    return all(value is None or value == [] for value in spec_values)


# -------------------------------------------------------------------------------------- command


def _new_command(options: ServiceCreateOptions, engine: str) -> dict[str, Any]:
    """Return the run spec fields for a new service's command.

    For containers, the first word is the image unless --image is set.
    """
    words = tuple(options.command)
    if engine != DOCKER:
        if not words:
            raise Failure("a command is required; add it after the options", Exit.USAGE)
        return {"args": words}
    if options.image is not None:
        return {"args": words}
    if not words:
        raise Failure("an image is required; add it after the options", Exit.USAGE)
    return {"image": words[0], "args": words[1:]}


def _command(options: ServiceUpdateOptions) -> dict[str, Any]:
    """Return the run spec fields for an updated command.

    Words after "--" replace the whole command. As in Docker, --args keeps the entrypoint.
    """
    if options.command and options.args is not None:
        raise Failure("--args cannot be combined with a command after '--'", Exit.USAGE)
    if options.command:
        return {"command": (), "args": tuple(options.command)}
    if options.args is not None:
        return {"args": read("--args", options.args, values.split_templated_command)}
    return {}


# ------------------------------------------------------------------------------------- networks


def _apply_list_changes(spec: ServiceSpec, changes: Iterable[lists.Change]) -> ServiceSpec:
    spec = _with_modes_as_networks(spec)
    for change in changes:
        spec = change.apply(spec)
    networks = spec.task.networks
    modes = [use.network for use in networks if use.network in NETWORK_MODES]
    if modes and len(networks) > 1:
        raise Failure(f"--network {modes[0]} cannot be combined with other networks", Exit.USAGE)
    return _with_networks(spec, modes[0], ()) if modes else spec


def _with_modes_as_networks(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with its network mode expressed as a network name, as --network does."""
    mode = spec.task.run.container.network_mode
    return _with_networks(spec, "", (NetworkUse(network=mode),)) if mode in NETWORK_MODES else spec


def _with_networks(spec: ServiceSpec, mode: str, networks: tuple[NetworkUse, ...]) -> ServiceSpec:
    spec = with_value(spec, "task.run.container.network_mode", mode)
    return replace(spec, task=replace(spec.task, networks=networks))


# ------------------------------------------------------------------------------- shared options


def _shared_edit(options: ServiceSpecOptions) -> Edit:
    """Return a function that applies the flags shared by both commands to a spec."""
    specified = _specified_fields(options)
    edit_checks = _checks_edit(options, specified)

    def describe(spec: ServiceSpec) -> ServiceSpec:
        spec = edit_checks(spec)
        if any(field.startswith(_SCHEDULE) for field, _ in specified):
            spec = _with_schedule(spec, dict(specified).get(f"{_SCHEDULE}cron"))
        if any(field.startswith("disruption_budget.") for field, _ in specified):
            spec = replace(spec, disruption_budget=spec.disruption_budget or DisruptionBudget())
        spec = autoscale.apply_flags(spec, dict(specified), disable=bool(options.no_autoscale))
        for field, value in specified:
            if field.startswith(autoscale.PREFIX):
                continue
            if spec.schedule is not None or not field.startswith(_SCHEDULE):
                spec = with_value(spec, field, value)
            if field == "task.stop_after_disconnect_ns":
                spec = replace(spec, fencing=Fencing.KEEP if value is None else None)
        run = _with_log(spec.task, options.log_driver, options.log_opt)
        container = _with_capabilities(run.container, options.cap_add, options.cap_drop)
        spec = with_value(spec, "task.run", replace(run, container=container))
        _check_strategy(spec, dict(specified))
        _check_endpoint_mode(spec)
        if not spec.mode.is_counted and options.replicas is not None:
            raise Failure(f"--replicas: {NO_REPLICAS}", Exit.USAGE)
        is_ranged = options.replicas is not None and spec.autoscale and spec.autoscale.max_replicas
        if is_ranged and (error := scaling_error(spec, spec.replicas)):
            raise Failure(f"--replicas: {error}", Exit.USAGE)
        return spec

    return describe


def _specified_fields(options: ServiceSpecOptions) -> list[tuple[str, Any]]:
    """Return the spec fields set by flags, with their new values.

    Lists and the log driver are handled separately.
    """
    fields = []
    for option in SERVICE:
        flag, value_type = option.flag, option.type
        if (
            flag is None
            or flag.removal
            or value_type.shape is Shape.LIST
            or flag.name == "log-driver"
        ):
            continue
        value = getattr(options, flag.name.replace("-", "_"), None)
        if value is None:
            continue
        if isinstance(value, str):
            value = read(f"--{flag.name}", value, value_type.parse)
        fields.append(
            (option.field, value_at(DEFAULT_SPEC, option.field) if value is None else value)
        )
    return fields


def _check_strategy(spec: ServiceSpec, specified: dict[str, Any]) -> None:
    """Reject canary flags that would have no effect, because the release would reach all users."""
    if spec.canary.is_enabled or "canary.strategy" in specified:
        return
    if any(field.startswith("canary.") for field in specified):
        raise Failure("--canary-* flags require --update-strategy canary or blue-green", Exit.USAGE)


def _check_endpoint_mode(spec: ServiceSpec) -> None:
    """Reject ingress ports in dnsrr mode. As in Swarm, they require a virtual IP."""
    published = [port for port in spec.ports if port.mode is PortMode.INGRESS]
    if spec.endpoint_mode is EndpointMode.DNSRR and published:
        raise Failure(
            f"port {format_port(published[0])} cannot be published in ingress mode with endpoint "
            "mode dnsrr; publish it with mode=host, or use --endpoint-mode vip",
            Exit.USAGE,
        )


def _checks_edit(options: ServiceSpecOptions, specified: Sequence[tuple[str, Any]]) -> Edit:
    """Return a function that adds or removes the checks that the flags refer to."""
    has_health_flags = any(field.startswith(_HEALTH) for field, _ in specified)
    if has_health_flags and options.no_healthcheck:
        raise Failure("--no-healthcheck conflicts with --health-* options", Exit.USAGE)
    edited = {field.split(".")[2] for field, _ in specified if field.startswith("task.run.")}
    for check in ("health", *_OPTIONAL_CHECKS):
        flag = check.replace("_", "-")
        if check != "health" and check in edited and getattr(options, f"no_{check}"):
            raise Failure(f"--no-{flag} conflicts with --{flag}-* options", Exit.USAGE)
        if sum(field == f"task.run.{check}.test" for field, _ in specified) > 1:
            flags = f"--{flag}-cmd, --{flag}-http and --{flag}-tcp"
            raise Failure(f"{flags} are mutually exclusive", Exit.USAGE)

    def edit(spec: ServiceSpec) -> ServiceSpec:
        if options.no_healthcheck:
            spec = with_value(spec, "task.run.health", HealthCheck(test=("NONE",)))
        elif has_health_flags:
            spec = _with_health(spec, has_test=f"{_HEALTH}test" in dict(specified))
            unset = value_at(spec, f"{_HEALTH}unset")
            remaining = (name for name in unset if f"{_HEALTH}{name}" not in dict(specified))
            spec = with_value(spec, f"{_HEALTH}unset", tuple(remaining))
        for check in _OPTIONAL_CHECKS:
            if getattr(options, f"no_{check}"):
                spec = with_value(spec, f"task.run.{check}", None)
            elif check in edited:
                has_test = f"task.run.{check}.test" in dict(specified)
                spec = _with_check(spec, check, has_test=has_test)
        return spec

    return edit


def _with_health(spec: ServiceSpec, *, has_test: bool) -> ServiceSpec:
    """Ensure that the spec has a health check for the --health-* flags to modify."""
    old = spec.task.run.health
    if old is not None and old.test != ("NONE",):
        return spec
    if spec.task.engine != DOCKER and not has_test:
        raise Failure("the service has no health check to modify; add --health-cmd", Exit.USAGE)
    # A container without a test inherits the one from its image.
    return with_value(
        spec,
        "task.run.health",
        replace(old or HealthCheck(), test=(), unset=() if has_test else INHERITED_TIMINGS),
    )


def _with_check(spec: ServiceSpec, check: str, *, has_test: bool) -> ServiceSpec:
    """Ensure that the spec has one of `_OPTIONAL_CHECKS` for its flags to modify."""
    field, flag = f"task.run.{check}", check.replace("_", "-")
    if value_at(spec, field) is None and not has_test:
        raise Failure(
            f"the service has no {_OPTIONAL_CHECKS[check]} to modify; add --{flag}-cmd, "
            f"--{flag}-http or --{flag}-tcp",
            Exit.USAGE,
        )
    return with_value(spec, field, value_at(spec, field) or value_at(DEFAULT_SPEC, field))


def _with_schedule(spec: ServiceSpec, cron: str | None) -> ServiceSpec:
    """Ensure that the spec has a schedule for the flags to modify. An empty `cron` removes it."""
    if cron == "":
        return replace(spec, schedule=None)
    if not spec.is_scheduled and cron is None:
        raise Failure("the service has no schedule to modify; add --schedule", Exit.USAGE)
    schedule = spec.schedule or Schedule(cron="")
    return replace(spec, schedule=replace(schedule, manual=None) if schedule.manual else schedule)


def _with_log(task: TaskSpec, driver: str | None, texts: Sequence[str]) -> RunSpec:
    """Apply --log-driver and --log-opt. Raises Failure.

    As in Docker, changing the driver discards the previous driver's options.
    """
    run, is_container = task.run, task.engine == DOCKER
    container, log_options = run.container, named_values("--log-opt", texts)
    if driver is not None:
        driver = "" if driver in FILE_LOG_DRIVERS and not is_container else driver
        container = replace(container, log_driver=driver, log_options=())
    if container.log_driver or is_container:
        options = pairs((*container.log_options, *log_options))
        return replace(run, container=replace(container, log_options=options))
    supported = {
        option.key.rpartition(".")[2]: option
        for option in SERVICE
        if option.field.startswith("task.run.log.")
    }
    log = run.log
    for name, text in log_options:
        if name not in supported:
            raise Failure(
                f"invalid --log-opt '{name}': must be one of {', '.join(supported)}", Exit.USAGE
            )
        value = read(f"--log-opt {name}", text, supported[name].type.parse)
        log = replace(log, **{supported[name].field.rpartition(".")[2]: value})
    return replace(run, container=container, log=log)


# ------------------------------------------------------------------------------- capabilities


def _with_capabilities(
    container: ContainerSpec, added: Sequence[str], dropped: Sequence[str]
) -> ContainerSpec:
    """Apply --cap-add and --cap-drop using Docker's rules.

    Adding a dropped capability, or dropping an added one, restores the image's setting. Adding and
    dropping the same capability adds it. RESET discards earlier settings.
    """
    if not (added or dropped):
        return container
    new_adds, new_drops = _by_capability(added), _by_capability(dropped)
    adds = {} if new_adds.pop("RESET", None) else _by_capability(container.cap_add)
    drops = {} if new_drops.pop("RESET", None) else _by_capability(container.cap_drop)
    for name, text in new_drops.items():
        if name not in new_adds and adds.pop(name, None) is None:
            drops.setdefault(name, text)
    for name, text in new_adds.items():
        if drops.pop(name, None) is None:
            adds.setdefault(name, text)
    return replace(container, cap_add=_all_or(adds), cap_drop=_all_or(drops))


def _by_capability(texts: Iterable[str]) -> dict[str, str]:
    """Index capabilities by name, ignoring case and the CAP_ prefix."""
    return {text.upper().removeprefix("CAP_"): text for text in texts}


def _all_or(capabilities: dict[str, str]) -> tuple[str, ...]:
    return ("ALL",) if "ALL" in capabilities else tuple(capabilities.values())
