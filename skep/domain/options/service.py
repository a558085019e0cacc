"""Options of a service, one row each.

To add one, add a row here, and a field at the end of a struct of `skep.domain.spec.service`; then
run `make api`, which describes it for clients in other languages. Checks across several options are
in `skep.domain.checks.service`. Describe the key in docs/stack-files.md, and remove it from the
refused ones in `skep.stackfile.keys`. Options that only containers have are in
`skep.domain.options.container`, which also says who may use an option.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.options import confinement
from skep.domain.options.container import CONTAINER
from skep.domain.options.containertypes import NAME
from skep.domain.options.hooks import HOOKS, STEPS
from skep.domain.options.items import CONFIGS, MOUNTS, NETWORKS, SECRETS
from skep.domain.options.option import Option, reserved, within
from skep.domain.options.ports import EXPOSED, PORTS
from skep.domain.options.routes import ROUTES
from skep.domain.options.servicetypes import (
    CONSTRAINTS,
    CRON,
    DRAIN_TIMEOUT,
    LOG_SIZE,
    MONITOR,
    ON_DISCONNECT,
    PLATFORMS,
    PREFERENCES,
    TEST,
    ZONE,
)
from skep.domain.options.types import (
    COMMAND,
    ENVIRONMENT,
    FOLDER,
    PAIRS,
    RATIO,
    SIGNAL,
    TEXT,
    TRUTH,
    amount,
    choice,
    cpus,
    duration,
    memory,
    number,
)
from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import (
    EndpointMode,
    FailureAction,
    HealthCheck,
    RestartCondition,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
)

HEALTH = (
    Option("test", TEST, "test", "Test")
    .by("health-cmd", help="a shell command that exits with 0 while a task is healthy")
    .for_all(),
    Option("interval_ns", duration(10**6, has_usual=True), "interval", "Interval")
    .by("health-interval", help="the time between checks")
    .for_all(),
    Option("timeout_ns", duration(10**6, has_usual=True), "timeout", "Timeout")
    .by("health-timeout", help="how long a check may take")
    .for_all(),
    Option("start_period_ns", duration(), "start_period", "StartPeriod")
    .by("health-start-period", help="time after the start in which failures don't count")
    .for_all(),
    Option("start_interval_ns", duration(10**6, has_usual=True), "start_interval", "StartInterval")
    .by("health-start-interval", help="the time between checks during the start period")
    .for_all(),
    Option("retries", amount(), "retries", "Retries")
    .by("health-retries", help="consecutive failures that make a task unhealthy")
    .for_all(),
)
SCHEDULE = (
    Option("cron", CRON, "cron")
    .by("schedule", "CRON", "when to run the job, such as '0 3 * * *'; '' removes the schedule")
    .for_all(),
    Option("zone", ZONE, "zone")
    .by("schedule-zone", "ZONE", "the time zone of the schedule")
    .for_all(),
    Option("overlap", choice(*Overlap), "overlap")
    .by("schedule-overlap", help="what to do when a run is due while an earlier one is active")
    .for_all(),
    Option("deadline_ns", duration(1, has_usual=True), "deadline")
    .by("schedule-deadline", help="how late a run may start", default="until the next one is due")
    .for_all(),
    Option("history", number(1, 100), "history")
    .by("schedule-history", help="how many finished runs to remember")
    .for_all(),
)
_RUN = (
    Option("image", TEXT, "image", "Image")
    .by("image", "NAME", "the image; the engine 'process' only displays its name")
    .for_all(),
    Option("command", COMMAND, "entrypoint", "Command")
    .by("entrypoint", help="the program and arguments before the command")
    .for_all(),
    Option("args", COMMAND, "command", "Args").for_all(),
    Option("env", ENVIRONMENT, "environment", "Env")
    .by(
        "env",
        "NAME=VALUE",
        "an environment variable",
        "a variable to remove",
        short="-e",
    )
    .for_all(),
    Option("working_dir", FOLDER, "working_dir", "Dir")
    .by("workdir", "FOLDER", "the tasks' working folder", short="-w")
    .for_all(),
    Option("user", TEXT, "user", "User")
    .by("user", "USER", "the user that tasks run as", short="-u")
    .for_all(),
    Option("stop_signal", SIGNAL, "stop_signal", "StopSignal")
    .by("stop-signal", help="the signal that asks a task to stop")
    .for_all(),
    Option("stop_grace_ns", duration(), "stop_grace_period", "StopGracePeriod")
    .by("stop-grace-period", help="how long a task may take to stop before it is killed")
    .for_all(unless=confinement.slow_to_stop),
    Option("drain_timeout_ns", DRAIN_TIMEOUT, "x-drain-timeout")
    .by(
        "drain-timeout",
        help="how long to wait for open requests before a task is stopped",
        default="the stop grace period",
    )
    .for_all(unless=confinement.slow_to_stop),
    Option("pre_start", STEPS, "pre_start").for_all(),
    Option("post_start", HOOKS, "post_start").for_all(),
    Option("pre_stop", HOOKS, "pre_stop").for_all(),
)
_RESTART = (
    Option("condition", choice(*RestartCondition), "condition", "Condition")
    .by("restart-condition", help="which stopped tasks to replace")
    .for_all(),
    Option("delay_ns", duration(), "delay", "Delay")
    .by("restart-delay", help="the time before a task is replaced")
    .for_all(),
    Option("max_attempts", amount(0), "max_attempts", "MaxAttempts")
    .by(
        "restart-max-attempts",
        help="replacements before giving up; 0: no limit",
        default="no end",
    )
    .for_all(),
    Option("window_ns", duration(has_usual=True), "window", "Window")
    .by("restart-window", help="count only attempts within this time; 0: all", default="all")
    .for_all(),
)
_LIMITS = (
    Option("cpu_nano", cpus(), "cpus", "NanoCPUs")
    .by("limit-cpu", help="maximum CPUs per task, such as 0.5", default="no limit")
    .for_all(),
    Option("memory_bytes", memory(), "memory", "MemoryBytes")
    .by("limit-memory", help="maximum memory per task, such as 64M", default="no limit")
    .for_all(),
    Option("pids", amount(), "pids", "Pids")
    .by("limit-pids", help="maximum number of processes per task", default="no limit")
    .for_all(),
)
_RESERVATIONS = (
    Option("cpu_nano", cpus(), "cpus", "NanoCPUs")
    .by("reserve-cpu", help="CPUs to reserve for each task", default="none")
    .for_all(),
    Option("memory_bytes", memory(), "memory", "MemoryBytes")
    .by("reserve-memory", help="memory to reserve for each task", default="none")
    .for_all(),
    Option("pids", amount(), "pids", "Pids").for_all(),
)
_PLACEMENT = (
    Option("constraints", CONSTRAINTS, "constraints", "Constraints")
    .by(
        "constraint",
        "EXPRESSION",
        "which nodes may run it, such as node.labels.disk==ssd",
        "a constraint to remove, as it was given",
    )
    .for_all(),
    Option("preferences", PREFERENCES, "preferences", "Preferences")
    .by(
        "placement-pref",
        "spread=node.labels.NAME",
        "spread tasks over the values of a label",
        "a preference to remove, as it was given",
        "spread=node.labels.NAME",
    )
    .for_all(),
    Option("max_replicas_per_node", amount(), "max_replicas_per_node", "MaxReplicas")
    .by("replicas-max-per-node", help="maximum tasks per node; 0: no limit", default="no limit")
    .for_all(),
)


def _policy(name: str, action: str, *actions: FailureAction) -> tuple[Option, ...]:
    """The options of an update or rollback policy; `action` describes the default failure
    action."""
    options = (
        Option("parallelism", number(0, REPLICAS_LIMIT), "parallelism", "Parallelism")
        .by("parallelism", help="tasks replaced at the same time; 0: all")
        .for_all(),
        Option("delay_ns", duration(), "delay", "Delay")
        .by("delay", help="the pause after each replaced task")
        .for_all(),
        Option("monitor_ns", MONITOR, "monitor", "Monitor")
        .by("monitor", help="how long a new task is watched for failure")
        .for_all(),
        Option("max_failure_ratio", RATIO, "max_failure_ratio", "MaxFailureRatio")
        .by("max-failure-ratio", help="the share of tasks that may fail, 0 to 1")
        .for_all(),
        Option("failure_action", choice(*actions), "failure_action", "FailureAction")
        .by("failure-action", help="what to do when more tasks fail", default=action)
        .for_all(),
        Option("order", choice(*UpdateOrder), "order", "Order")
        .by(
            "order",
            help="whether the old task stops before the new one starts",
            default="start-first if both can run at once and have a health check, else stop-first",
        )
        .for_all(),
        Option("healthy_deadline_ns", duration(10**6), "x-healthy-deadline")
        .by("healthy-deadline", help="how long a new task may take to become healthy")
        .for_all(),
    )
    docker = f"{name.capitalize()}Config."
    return within(name, f"deploy.{name}_config.", docker, options, f"{name}-")


# Fields that only services in containers have.
ONLY_CONTAINERS = (
    *("task.run.container.", "task.run.mounts", "task.run.configs", "task.run.secrets"),
)
# A spec with all defaults. Optional structs are present, so that their defaults are included.
PLAIN = ServiceSpec(
    name="", task=TaskSpec(run=RunSpec(health=HealthCheck())), schedule=Schedule(cron="")
)
# Fields that users don't say, or not here.
_OTHERS = tuple(
    Option(field, TEXT).for_all()
    for field in (
        *("name", "task.engine", "task.run.image_digest", "task.run.health.unset"),
        *("written_defaults", "fencing"),
    )
)
SERVICE = (
    *within("task.run", "", "TaskTemplate.ContainerSpec.", _RUN),
    *within("task.run.health", "healthcheck.", "TaskTemplate.ContainerSpec.Healthcheck.", HEALTH),
    Option("ports", PORTS, "ports", "EndpointSpec.Ports")
    .by(
        "publish",
        "8080:80",
        "a published port and the task's port; or published=8080,target=80,...",
        "a port to stop publishing: 8080:80, or one of the two",
        "PORT",
        short="-p",
    )
    .for_all(),
    Option("exposed", EXPOSED, "expose")
    .by(
        "expose",
        "PORT",
        "a port for other services only, such as 80 or 53/udp",
        "a port to stop exposing",
    )
    .for_all(),
    Option("routes", ROUTES, "x-http")
    .by(
        "http",
        "HOST",
        "a host name that the ingress router serves; or host=HOST,tls=auto,port=80,path=/",
        "a host name to stop serving",
    )
    .for_all(),
    Option("task.networks", NETWORKS, "networks", "TaskTemplate.Networks")
    .by(
        "network",
        "NETWORK",
        "a network to join; name=NETWORK,alias=NAME,... adds DNS names",
        "a network to leave",
    )
    .for_all(),
    Option("task.run.log.max_bytes", LOG_SIZE, "logging.options.max-size").for_all(),
    Option("task.run.log.max_files", number(1), "logging.options.max-file").for_all(),
    *within("task.run.container", "", "TaskTemplate.ContainerSpec.", CONTAINER),
    Option("task.run.container.log_driver", NAME, "logging.driver", "TaskTemplate.LogDriver.Name")
    .by("log-driver", "DRIVER", "the log driver; --log-opt then sets its options")
    .for_all(unless=confinement.log_driver),
    Option(
        "task.run.container.log_options", PAIRS, "logging.options", "TaskTemplate.LogDriver.Options"
    ).for_all(unless=confinement.log_option),
    Option("task.run.mounts", MOUNTS, "volumes", "TaskTemplate.ContainerSpec.Mounts")
    .by(
        "mount",
        f"type={MOUNTS.options[0].type.metavar},source=...,target=...",
        "a volume, folder or other mount; type=volume is the default",
        "a mount to remove, by its path in the container",
        "TARGET",
    )
    .for_all(unless=confinement.mounted_of_node),
    Option("task.run.configs", CONFIGS, "configs", "TaskTemplate.ContainerSpec.Configs")
    .by(
        "config",
        "NAME",
        "a config to mount as a file; or source=NAME,target=PATH,uid=,gid=,mode=0444",
        "a config to remove",
    )
    .for_all(),
    Option("task.run.secrets", SECRETS, "secrets", "TaskTemplate.ContainerSpec.Secrets")
    .by(
        "secret",
        "NAME",
        "a secret to mount in /run/secrets; options as for a config",
        "a secret to remove",
    )
    .for_all(),
    Option("mode", choice(*ServiceMode), "deploy.mode")
    .by("mode", help="a number of tasks, or one on each node; tasks of jobs run to completion")
    .for_all(),
    Option("replicas", number(0, REPLICAS_LIMIT), "deploy.replicas")
    .by("replicas", help="how many tasks")
    .for_all(),
    Option("labels", PAIRS, "deploy.labels", "Labels")
    .by("label", "KEY=VALUE", "a label of the service", "a label to remove", short="-l")
    .for_all(unless=confinement.router_label),
    Option("endpoint_mode", choice(*EndpointMode), "deploy.endpoint_mode", "EndpointSpec.Mode")
    .by(
        "endpoint-mode",
        help="whether its name resolves to one virtual address or to those of its tasks",
    )
    .for_all(),
    *_policy(
        "update", "rollback if its order is start-first by default, else pause", *FailureAction
    ),
    # A failed rollback has nothing to roll back to.
    *_policy("rollback", "pause", FailureAction.PAUSE, FailureAction.CONTINUE),
    *within("task.restart", "deploy.restart_policy.", "TaskTemplate.RestartPolicy.", _RESTART),
    *within("task.limits", "deploy.resources.limits.", "TaskTemplate.Resources.Limits.", _LIMITS),
    *within(
        "task.reservations",
        "deploy.resources.reservations.",
        "TaskTemplate.Resources.Reservations.",
        _RESERVATIONS,
    ),
    *within("task.placement", "deploy.placement.", "TaskTemplate.Placement.", _PLACEMENT),
    Option(
        "task.placement.platforms", PLATFORMS, "platform", "TaskTemplate.Placement.Platforms"
    ).for_all(),
    Option("task.force_update", number(0), "", "TaskTemplate.ForceUpdate").for_all(),
    Option("max_concurrent", amount(), "x-max-concurrent")
    .by(
        "max-concurrent",
        help="for jobs: how many tasks run at the same time; 0: all",
        default="all",
    )
    .for_all(),
    *within("schedule", "x-schedule.", "", SCHEDULE),
    Option("task.stop_after_disconnect_ns", ON_DISCONNECT, "x-on-disconnect")
    .by(
        "on-disconnect",
        help="what a task does when its node loses the leader; with stop-after it never runs twice",
        default="keep; stop-after=5m for a single replica that writes to shared storage",
    )
    .for_all(),
    Option("task.scratch_volumes", TRUTH, "x-scratch-volumes")
    .by(
        "scratch-volumes",
        help="delete anonymous volumes with each task, even with a single replica",
    )
    .for_all(),
)


def for_admins(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The settings of a service that only admins may use: the path of each, and a description."""
    yield from reserved(spec, (*SERVICE, *_OTHERS), PLAIN)
    if user := confinement.run_by_node(spec.task):
        yield "task.run.user", user
