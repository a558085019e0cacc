"""Flags for `skep service` and `skep job`."""

from __future__ import annotations

from skep.cli.options import (
    ChoiceOptions,
    ClusterOptions,
    FilterOptions,
    InspectOptions,
    ListOptions,
    LogOptions,
    Options,
    ProjectCommandOptions,
    RolloutOptions,
    ServiceRefOptions,
    StaleOptions,
    TimedWaitOptions,
)
from skep.cli.parser.canary import add_approve_command
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    add_file_choices,
    budget_override,
    command,
    count,
    docker_details,
    listing,
    log_flags,
    port_confirmation,
    seconds,
    service_filter,
    stale,
    storage_confirmation,
    target,
    task_filter,
    wait_only_flags,
    waiting,
)
from skep.cli.parser.project import project_flags
from skep.cli.parser.volume_backup import add_recover_command

QUIET = "suppress progress output"


class ServiceListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep service ls`."""


class ServiceInspectOptions(InspectOptions, ServiceRefOptions):
    """Options for `skep service inspect`."""


class ServiceTasksOptions(ServiceRefOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep service ps`."""

    refs: list[str]


class ServiceLogsOptions(LogOptions, ServiceRefOptions):
    """Options for `skep service logs`."""

    refs: list[str]


class ServiceScaleOptions(ClusterOptions, TimedWaitOptions, RolloutOptions):
    """Options for `skep service scale`."""

    targets: list[str]


class ServiceWaitOptions(ServiceRefOptions, ProjectCommandOptions, RolloutOptions):
    """Options for `skep service wait`."""

    refs: list[str]


class ServiceRemoveOptions(ServiceRefOptions, TimedWaitOptions):
    """Options for `skep service rm`."""

    refs: list[str]


def add(service: Subparsers) -> None:
    """Add the commands of `skep service`."""
    command(
        service,
        "ls",
        "service.ls",
        ServiceListOptions,
        "list services",
        listing,
        service_filter,
        target,
        stale,
    )
    inspect = command(
        service,
        "inspect",
        "service.inspect",
        ServiceInspectOptions,
        "display detailed information on one or more services",
        target,
    )
    docker_details(inspect, "{{.Spec.Name}}")
    text = "list the tasks of one or more services, including terminated tasks"
    command(
        service, "ps", "service.ps", ServiceTasksOptions, text, listing, target, task_filter, stale
    ).refs("SERVICE")
    text = "fetch the logs of services or tasks"
    logs_parser = command(service, "logs", "logs.logs", ServiceLogsOptions, text, target)
    logs_parser.refs("SERVICE|TASK")
    log_flags(logs_parser)
    # The options classes of create and update are loaded with their flags, on first use.
    create = command(
        service, "create", "service.create", Options, "create a service", target, waiting
    )
    create.delay(_create)
    command(
        service, "scale", "service.scale", ServiceScaleOptions, "scale one or more services", scale
    )
    command(service, "update", "service.update", Options, "update a service", target).delay(_update)
    text = "wait for services to converge, for runs to finish, or for a project's latest deploy"
    wait = command(service, "wait", "wait.wait", ServiceWaitOptions, text, wait_only_flags)
    wait.argument("refs", "SERVICE", "service or run (default: the whole project)", nargs="*")
    project_flags(wait)
    add_approve_command(service)
    _add_history_commands(service)
    command(
        service,
        "rm",
        "service.rm",
        ServiceRemoveOptions,
        "remove one or more services",
        target,
        waiting,
    ).refs("SERVICE")
    add_recover_command(service, for_service=True)


def scale(scale: Parser) -> None:
    """Add the options of `skep service scale`."""
    scale.options_type = ServiceScaleOptions
    waiting(target(scale)).refs("SERVICE=REPLICAS", name="targets")
    scale.switch("-q --quiet", QUIET)


def _create(create: Parser) -> None:
    from skep.cli.parser import service_options
    from skep.domain.spec.service import ENGINES

    create.options_type = service_options.ServiceCreateOptions
    create.value("--name", "NAME", "service name", required=True)
    create.choice(
        "--engine",
        "|".join(ENGINES),
        "engine that runs the service (default: the cluster's default engine)",
    )
    text = "read environment variables from a file, one NAME=VALUE per line; --env takes precedence"
    create.values("--env-file", "FILE", text)
    service_options.add_to(create, is_new=True)
    text = "command to run; for containers, the image followed by its arguments"
    create.argument("command", "COMMAND", text, nargs="*")
    create.set_defaults(needs_command=False, is_rest_command=True)
    create.switch("-q --quiet", "only print the service ID")
    port_confirmation(create)


def _update(update: Parser) -> None:
    from skep.cli.parser import service_options

    update.options_type = service_options.ServiceUpdateOptions
    waiting(update, for_updates=True)
    update.switch("-q --quiet", QUIET)
    update.argument("ref", "SERVICE")
    service_options.add_to(update, is_new=False)
    update.value("--args", "WORDS", "replace the command's arguments, keeping the entrypoint")
    text = "replace the tasks even if nothing has changed"
    update.add_argument("--force", action="store_true", default=None, help=text)
    budget_override(update, has_force=True)
    storage_confirmation(update)
    port_confirmation(update)
    update.switch("--rollback", "roll back to the previous spec")
    update.epilog = (
        "To replace the command, specify it after '--'. Run without changes to resume a paused "
        "update."
    )
    update.set_defaults(command=[], needs_command=False, is_rest_command=False)


class ServiceRollbackOptions(ServiceRefOptions, RolloutOptions, ChoiceOptions):
    """Options for `skep service rollback`."""

    ref: str
    to: int | None
    revision: int | None


class ServiceStatsOptions(ServiceRefOptions, ListOptions, StaleOptions):
    """Options for `skep service stats`."""

    refs: list[str]
    stack: str | None
    since_s: float
    sort: str


def _add_history_commands(service: Subparsers) -> None:
    rollback = command(
        service,
        "rollback",
        "service.rollback",
        ServiceRollbackOptions,
        "roll back a service to an earlier revision, or abort its canary",
        target,
    )
    waiting(rollback, for_updates=True)
    rollback.switch("-q --quiet", QUIET)
    add_file_choices(rollback)
    budget_override(rollback)
    storage_confirmation(rollback)
    rollback.argument("ref", "SERVICE")
    text = "revision to roll back to (default: the last released one before the last update)"
    rollback.value("--to", "REVISION", text, type=count)
    text = "only abort the canary or blue-green release of this revision, and fail if there is none"
    rollback.value("--revision", "REVISION", text, type=count)
    text = "display current and historical resource usage of services"
    stats = command(
        service, "stats", "stats.stats", ServiceStatsOptions, text, listing, target, stale
    )
    stats.argument("refs", "SERVICE", nargs="*")
    stats.value("--stack", "STACK", "only show the services of this stack")
    text = "time range to show, up to 14 days (default: 1h)"
    stats.value("--since", "DURATION", text, type=seconds, dest="since_s", default=3600.0)
    stats.choice(
        "--sort",
        "cpu|memory|received|sent|read|written|name",
        "sort order (default: cpu)",
        default="cpu",
    )


class JobListOptions(ProjectCommandOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep job ls`."""


def job(job: Subparsers) -> None:
    """Add the commands of `skep job`."""
    ls = command(job, "ls", "job.ls", JobListOptions, "list jobs", listing, service_filter, stale)
    project_flags(ls, file_flags="--file")
    for name, text in (
        ("pause", "pause job schedules; active runs continue"),
        ("resume", "resume job schedules"),
    ):
        change = command(job, name, f"job.{name}", ProjectCommandOptions, text, project_flags)
        change.refs("JOB", name="services")
