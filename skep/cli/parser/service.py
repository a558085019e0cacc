"""Services and their tasks: `skep service`, `job`, `logs` and `exec`."""

from __future__ import annotations

from skep.cli.options import (
    ClusterOptions,
    FilterOptions,
    InspectOptions,
    ListOptions,
    LogOptions,
    Options,
    RolloutOptions,
    StaleOptions,
    TimedWaitOptions,
    WaitOptions,
)
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    awaiting,
    command,
    count,
    docker_details,
    listing,
    of_output,
    of_services,
    of_tasks,
    report,
    seconds,
    stale,
    target,
    waiting,
)

QUIET = "don't show progress"


class ServiceListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep service ls`."""


class ServiceInspectOptions(InspectOptions):
    """Options for `skep service inspect`."""


class ServiceTasksOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep service ps`."""

    refs: list[str]


class ServiceWhyOptions(ClusterOptions):
    """Options for `skep service why`."""

    format: str
    refs: list[str]


class ServiceLogsOptions(LogOptions):
    """Options for `skep service logs` and `skep logs`."""


class ServiceScaleOptions(ClusterOptions, TimedWaitOptions, RolloutOptions):
    """Options for `skep service scale` and `skep scale`."""

    targets: list[str]


class ServiceRestartOptions(ClusterOptions, RolloutOptions):
    """Options for `skep service restart`."""

    refs: list[str]


class ServiceWaitOptions(ClusterOptions, RolloutOptions):
    """Options for `skep service wait`."""

    refs: list[str]


class ServiceRemoveOptions(ClusterOptions, TimedWaitOptions):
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
        of_services,
        target,
        stale,
    )
    inspect = command(
        service,
        "inspect",
        "service.inspect",
        ServiceInspectOptions,
        "show services in detail",
        target,
    )
    docker_details(inspect, "{{.Spec.Name}}")
    text = "list tasks of services, also those that have ended"
    command(
        service, "ps", "service.ps", ServiceTasksOptions, text, listing, target, of_tasks, stale
    ).refs("SERVICE")
    text = "explain why services are not running as specified"
    command(service, "why", "why.why", ServiceWhyOptions, text, target, report).refs("SERVICE|TASK")
    text = "print the output of services or tasks"
    printed = command(service, "logs", "logs.logs", ServiceLogsOptions, text, target)
    printed.refs("SERVICE|TASK")
    of_output(printed)
    # The options classes of create and update are loaded with their flags, on first use.
    create = command(
        service, "create", "service.create", Options, "create a service", target, waiting
    )
    create.delay(_create)
    command(service, "scale", "service.scale", ServiceScaleOptions, "set replicas", scale)
    command(service, "update", "service.update", Options, "change a service", target).delay(_update)
    text = "replace the tasks of services, or single tasks"
    restart = command(service, "restart", "service.restart", ServiceRestartOptions, text, target)
    restart.refs("SERVICE|TASK")
    waiting(restart, for_updates=True)
    restart.switch("-q --quiet", QUIET)
    text = "wait until services run as they were last asked to"
    command(service, "wait", "service.wait", ServiceWaitOptions, text, target, awaiting).refs(
        "SERVICE"
    )
    _past(service)
    command(
        service, "rm", "service.rm", ServiceRemoveOptions, "remove services", target, waiting
    ).refs("SERVICE")


class TaskListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep ps`."""

    all: bool
    refs: list[str]


def ps(ps: Parser) -> None:
    """Add the options of `skep ps`."""
    ps.options_type = TaskListOptions
    of_tasks(stale(target(listing(ps))))
    ps.switch("-a --all", "include ended tasks")
    ps.argument("refs", "SERVICE|STACK", "only their tasks, also ended ones", nargs="*")


def scale(scale: Parser) -> None:
    """Add the options of `skep scale`, and of `skep service scale`."""
    scale.options_type = ServiceScaleOptions
    waiting(target(scale)).refs("SERVICE=REPLICAS", name="targets")
    scale.switch("-q --quiet", QUIET)


def logs(logs: Parser) -> None:
    """Add the options of `skep logs`."""
    logs.options_type = ServiceLogsOptions
    target(logs).refs("SERVICE|STACK|TASK")
    of_output(logs)


def _create(create: Parser) -> None:
    from skep.cli.parser import service_options
    from skep.domain.spec.service import ENGINES

    create.options_type = service_options.ServiceCreateOptions
    create.value("--name", "NAME", "the service's name", required=True)
    create.choice("--engine", "|".join(ENGINES), "what runs it (default: the cluster's own)")
    text = "a file of variables, one NAME=VALUE a line; --env takes precedence"
    create.values("--env-file", "FILE", text)
    service_options.add_to(create, is_new=True)
    text = "the command to run; for containers, IMAGE and its arguments"
    create.argument("command", "COMMAND", text, nargs="*")
    create.set_defaults(needs_command=False, is_rest_command=True)
    create.switch("-q --quiet", "print only the id")


def _update(update: Parser) -> None:
    from skep.cli.parser import service_options

    update.options_type = service_options.ServiceUpdateOptions
    waiting(update, for_updates=True)
    update.switch("-q --quiet", QUIET)
    update.argument("ref", "SERVICE")
    service_options.add_to(update, is_new=False)
    update.value("--args", "WORDS", "new arguments; the entrypoint stays")
    text = "replace the tasks even if nothing has changed"
    update.add_argument("--force", action="store_true", default=None, help=text)
    update.switch("--rollback", "go back to the spec before the last update")
    update.epilog = "A new command comes after '--'. Without any change, a paused update goes on."
    update.set_defaults(command=[], needs_command=False, is_rest_command=False)


class ServiceRollbackOptions(ClusterOptions, RolloutOptions):
    """Options for `skep service rollback`."""

    ref: str
    to: int | None


class ServiceHistoryOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep service history`."""

    ref: str


class ServiceStatsOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep service stats`."""

    refs: list[str]
    stack: str | None
    since_s: float
    sort: str


class ServiceDiffOptions(ClusterOptions):
    """Options for `skep service diff`."""

    ref: str
    old: int | None
    new: int | None
    format: str


def _past(service: Subparsers) -> None:
    rollback = command(
        service,
        "rollback",
        "service.rollback",
        ServiceRollbackOptions,
        "go back to an earlier spec",
        target,
    )
    waiting(rollback, for_updates=True)
    rollback.switch("-q --quiet", QUIET)
    rollback.argument("ref", "SERVICE")
    text = "which spec (default: the one before the last update)"
    rollback.value("--to", "REVISION", text, type=count)
    text = "list the specs that a service has had"
    history = command(
        service, "history", "history.history", ServiceHistoryOptions, text, listing, target, stale
    )
    history.argument("ref", "SERVICE")
    text = "show what services use, now and in the time before"
    stats = command(
        service, "stats", "stats.stats", ServiceStatsOptions, text, listing, target, stale
    )
    stats.argument("refs", "SERVICE", nargs="*")
    stats.value("--stack", "STACK", "only the services of this stack")
    text = "from how long ago on, up to 14 days (default: 1h)"
    stats.value("--since", "DURATION", text, type=seconds, dest="since_s", default=3600.0)
    stats.choice("--sort", "cpu|memory|received|sent|read|written|name", default="cpu")
    diff = command(
        service,
        "diff",
        "history.diff",
        ServiceDiffOptions,
        "compare two specs of a service",
        target,
    )
    diff.argument("ref", "SERVICE")
    diff.argument("old", "A", "a revision (default: the one before B)", nargs="?", type=count)
    diff.argument("new", "B", "a revision (default: the current one)", nargs="?", type=count)
    diff.choice("--format", "text|json|yaml", default="text")


class JobListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep job ls`."""


class JobHistoryOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep job history`."""

    ref: str


class JobRunOptions(ClusterOptions, WaitOptions):
    """Options for `skep job run`."""

    ref: str
    wait: bool


class JobPauseOptions(ClusterOptions):
    """Options for `skep job pause`."""

    refs: list[str]


class JobResumeOptions(ClusterOptions):
    """Options for `skep job resume`."""

    refs: list[str]


def job(job: Subparsers) -> None:
    """Add the commands of `skep job`."""
    command(job, "ls", "job.ls", JobListOptions, "list jobs", listing, of_services, target, stale)
    text = "list a job's runs, and planned times that were missed"
    history = command(
        job, "history", "job.history", JobHistoryOptions, text, listing, target, stale
    )
    history.argument("ref", "JOB")
    run = command(
        job, "run", "job.run", JobRunOptions, "run a job now, regardless of its schedule", target
    )
    run.argument("ref", "JOB")
    run.switch("--wait", "print its output, and exit with its exit code")
    text = "with --wait: give up after this time (default: never)"
    run.value("--timeout", "DURATION", text, type=seconds)
    run.set_defaults(detach=False)
    text = "pause jobs' schedules; current runs continue"
    command(job, "pause", "job.pause", JobPauseOptions, text, target).refs("JOB")
    command(job, "resume", "job.resume", JobResumeOptions, "resume jobs' schedules", target).refs(
        "JOB"
    )


class ExecOptions(ClusterOptions):
    """Options for `skep exec`."""

    interactive: bool
    tty: bool
    user: str
    workdir: str
    env: list[str]
    task: str
    command: list[str]


def execute(run: Parser) -> None:
    """Add the options of `skep exec`."""
    run.options_type = ExecOptions
    target(run)
    run.switch("-i --interactive", "pass stdin to the program")
    run.switch("-t --tty", "allocate a terminal")
    run.value("-u --user", "USER[:GROUP]", "run it as this user", default="")
    run.value("-w --workdir", "FOLDER", "run it in this folder", default="")
    run.values("-e --env", "NAME=VALUE", "set a variable; without a value, copy it from here")
    run.argument("task", "TASK", "a name such as web.1, an id, or the beginning of an id")
    run.argument("command", "COMMAND", "the program to run", nargs="*")
    run.set_defaults(needs_command=True, is_rest_command=True)
