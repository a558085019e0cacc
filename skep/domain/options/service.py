"""The table of service options.

To add an option:

- Add a row here and a field at the end of a struct in `skep.domain.spec.service`, then run `make
  api` to update the API description.
- Put cross-field validation in `skep.domain.checks.service`.
- Document the key in docs/stack-files.md and remove it from the rejected keys in
  `skep.stackfile.keys`.

Container-only options are in `skep.domain.options.container`, which also explains who may use an
option.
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
    .by("health-cmd", help="shell command that exits with 0 while a task is healthy")
    .for_all(),
    Option("interval_ns", duration(10**6, has_usual=True), "interval", "Interval")
    .by("health-interval", help="time between health checks")
    .for_all(),
    Option("timeout_ns", duration(10**6, has_usual=True), "timeout", "Timeout")
    .by("health-timeout", help="maximum duration of a health check")
    .for_all(),
    Option("start_period_ns", duration(), "start_period", "StartPeriod")
    .by("health-start-period", help="startup period during which failed checks are not counted")
    .for_all(),
    Option("start_interval_ns", duration(10**6, has_usual=True), "start_interval", "StartInterval")
    .by("health-start-interval", help="time between health checks during the start period")
    .for_all(),
    Option("retries", amount(), "retries", "Retries")
    .by("health-retries", help="consecutive failures needed to report a task as unhealthy")
    .for_all(),
)
SCHEDULE = (
    Option("cron", CRON, "cron")
    .by(
        "schedule",
        "CRON",
        "cron schedule for the job, such as '0 3 * * *' ('' removes the schedule)",
    )
    .for_all(),
    Option("zone", ZONE, "zone").by("schedule-zone", "ZONE", "time zone of the schedule").for_all(),
    Option("overlap", choice(*Overlap), "overlap")
    .by("schedule-overlap", help="action when a run is due while an earlier one is still active")
    .for_all(),
    Option("deadline_ns", duration(1, has_usual=True), "deadline")
    .by(
        "schedule-deadline",
        help="maximum delay after which a run may still start",
        default="until the next run is due",
    )
    .for_all(),
    Option("history", number(1, 100), "history")
    .by("schedule-history", help="number of finished runs to retain")
    .for_all(),
)
_RUN = (
    Option("image", TEXT, "image", "Image")
    .by("image", "NAME", "container image (informational only with the 'process' engine)")
    .for_all(),
    Option("command", COMMAND, "entrypoint", "Command")
    .by("entrypoint", help="executable and arguments to run before the command")
    .for_all(),
    Option("args", COMMAND, "command", "Args").for_all(),
    Option("env", ENVIRONMENT, "environment", "Env")
    .by(
        "env",
        "NAME=VALUE",
        "set an environment variable",
        "remove an environment variable",
        short="-e",
    )
    .for_all(),
    Option("working_dir", FOLDER, "working_dir", "Dir")
    .by("workdir", "DIR", "working directory of the tasks", short="-w")
    .for_all(),
    Option("user", TEXT, "user", "User")
    .by("user", "USER", "user to run the tasks as", short="-u")
    .for_all(),
    Option("stop_signal", SIGNAL, "stop_signal", "StopSignal")
    .by("stop-signal", help="signal used to stop a task")
    .for_all(),
    Option("stop_grace_ns", duration(), "stop_grace_period", "StopGracePeriod")
    .by("stop-grace-period", help="time to wait before killing a task that is stopping")
    .for_all(unless=confinement.slow_to_stop),
    Option("drain_timeout_ns", DRAIN_TIMEOUT, "x-drain-timeout")
    .by(
        "drain-timeout",
        help="time to wait for in-flight requests before stopping a task",
        default="the stop grace period",
    )
    .for_all(unless=confinement.slow_to_stop),
    Option("pre_start", STEPS, "pre_start").for_all(),
    Option("post_start", HOOKS, "post_start").for_all(),
    Option("pre_stop", HOOKS, "pre_stop").for_all(),
)
_RESTART = (
    Option("condition", choice(*RestartCondition), "condition", "Condition")
    .by("restart-condition", help="condition under which stopped tasks are restarted")
    .for_all(),
    Option("delay_ns", duration(), "delay", "Delay")
    .by("restart-delay", help="delay before restarting a task")
    .for_all(),
    Option("max_attempts", amount(0), "max_attempts", "MaxAttempts")
    .by(
        "restart-max-attempts",
        help="maximum number of restarts before giving up (0 for unlimited)",
        default="unlimited",
    )
    .for_all(),
    Option("window_ns", duration(has_usual=True), "window", "Window")
    .by(
        "restart-window",
        help="window in which restart attempts are counted (0 to count all)",
        default="all",
    )
    .for_all(),
)
_LIMITS = (
    Option("cpu_nano", cpus(), "cpus", "NanoCPUs")
    .by("limit-cpu", help="maximum CPUs per task, such as 0.5", default="unlimited")
    .for_all(),
    Option("memory_bytes", memory(), "memory", "MemoryBytes")
    .by("limit-memory", help="maximum memory per task, such as 64M", default="unlimited")
    .for_all(),
    Option("pids", amount(), "pids", "Pids")
    .by("limit-pids", help="maximum number of processes per task", default="unlimited")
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
        "add a placement constraint, such as node.labels.disk==ssd",
        "remove a constraint, exactly as it was set",
    )
    .for_all(),
    Option("preferences", PREFERENCES, "preferences", "Preferences")
    .by(
        "placement-pref",
        "spread=node.labels.NAME",
        "spread tasks over the values of a node label",
        "remove a placement preference, exactly as it was set",
        "spread=node.labels.NAME",
    )
    .for_all(),
    Option("max_replicas_per_node", amount(), "max_replicas_per_node", "MaxReplicas")
    .by(
        "replicas-max-per-node",
        help="maximum number of tasks per node (0 for unlimited)",
        default="unlimited",
    )
    .for_all(),
)


def _policy(name: str, action: str, *actions: FailureAction) -> tuple[Option, ...]:
    """Return the options of an update or rollback policy.

    `action` describes the default failure action.
    """
    options = (
        Option("parallelism", number(0, REPLICAS_LIMIT), "parallelism", "Parallelism")
        .by("parallelism", help="maximum number of tasks replaced simultaneously (0 for all)")
        .for_all(),
        Option("delay_ns", duration(), "delay", "Delay")
        .by("delay", help="delay after each replaced task")
        .for_all(),
        Option("monitor_ns", MONITOR, "monitor", "Monitor")
        .by("monitor", help="time to monitor a new task for failure")
        .for_all(),
        Option("max_failure_ratio", RATIO, "max_failure_ratio", "MaxFailureRatio")
        .by("max-failure-ratio", help="fraction of tasks that may fail, 0 to 1")
        .for_all(),
        Option("failure_action", choice(*actions), "failure_action", "FailureAction")
        .by("failure-action", help="action when the failure ratio is exceeded", default=action)
        .for_all(),
        Option("order", choice(*UpdateOrder), "order", "Order")
        .by(
            "order",
            help="whether to stop the old task or start the new task first",
            default="start-first if both can run at once and have a health check, else stop-first",
        )
        .for_all(),
        Option("healthy_deadline_ns", duration(10**6), "x-healthy-deadline")
        .by("healthy-deadline", help="maximum time for a new task to become healthy")
        .for_all(),
    )
    docker = f"{name.capitalize()}Config."
    return within(name, f"deploy.{name}_config.", docker, options, f"{name}-")


# Fields that apply only to containers.
ONLY_CONTAINERS = (
    *("task.run.container.", "task.run.mounts", "task.run.configs", "task.run.secrets"),
)
# A spec with all defaults. Optional structs are present, so that their defaults are included.
PLAIN = ServiceSpec(
    name="", task=TaskSpec(run=RunSpec(health=HealthCheck())), schedule=Schedule(cron="")
)
# Fields that are set by Skep or outside this table.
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
        "publish a port, as 8080:80 or published=8080,target=80,...",
        "remove a published port, given as 8080:80 or either number",
        "PORT",
        short="-p",
    )
    .for_all(),
    Option("exposed", EXPOSED, "expose")
    .by(
        "expose",
        "PORT",
        "expose a port to other services only, such as 80 or 53/udp",
        "remove an exposed port",
    )
    .for_all(),
    Option("routes", ROUTES, "x-http")
    .by(
        "http",
        "HOST",
        "route a host name through the ingress router; long form: "
        "host=HOST,tls=auto,port=80,path=/",
        "remove the route for a host name",
    )
    .for_all(),
    Option("task.networks", NETWORKS, "networks", "TaskTemplate.Networks")
    .by(
        "network",
        "NETWORK",
        "attach to a network; name=NETWORK,alias=NAME,... adds DNS aliases",
        "detach from a network",
    )
    .for_all(),
    Option("task.run.log.max_bytes", LOG_SIZE, "logging.options.max-size").for_all(),
    Option("task.run.log.max_files", number(1), "logging.options.max-file").for_all(),
    *within("task.run.container", "", "TaskTemplate.ContainerSpec.", CONTAINER),
    Option("task.run.container.log_driver", NAME, "logging.driver", "TaskTemplate.LogDriver.Name")
    .by("log-driver", "DRIVER", "logging driver; set its options with --log-opt")
    .for_all(unless=confinement.log_driver),
    Option(
        "task.run.container.log_options", PAIRS, "logging.options", "TaskTemplate.LogDriver.Options"
    ).for_all(unless=confinement.log_option),
    Option("task.run.mounts", MOUNTS, "volumes", "TaskTemplate.ContainerSpec.Mounts")
    .by(
        "mount",
        f"type={MOUNTS.options[0].type.metavar},source=...,target=...",
        "add a volume, bind or other mount (default type: volume)",
        "remove a mount by its target path",
        "TARGET",
    )
    .for_all(unless=confinement.mounted_of_node),
    Option("task.run.configs", CONFIGS, "configs", "TaskTemplate.ContainerSpec.Configs")
    .by(
        "config",
        "NAME",
        "mount a config as a file; long form: source=NAME,target=PATH,uid=,gid=,mode=0444",
        "remove a config",
    )
    .for_all(),
    Option("task.run.secrets", SECRETS, "secrets", "TaskTemplate.ContainerSpec.Secrets")
    .by(
        "secret",
        "NAME",
        "mount a secret in /run/secrets; takes the same options as a config",
        "remove a secret",
    )
    .for_all(),
    Option("mode", choice(*ServiceMode), "deploy.mode")
    .by(
        "mode", help="service mode: a fixed number of tasks or one per node; jobs run to completion"
    )
    .for_all(),
    Option("replicas", number(0, REPLICAS_LIMIT), "deploy.replicas")
    .by("replicas", help="number of tasks")
    .for_all(),
    Option("labels", PAIRS, "deploy.labels", "Labels")
    .by("label", "KEY=VALUE", "set a service label", "remove a service label", short="-l")
    .for_all(unless=confinement.router_label),
    Option("endpoint_mode", choice(*EndpointMode), "deploy.endpoint_mode", "EndpointSpec.Mode")
    .by(
        "endpoint-mode",
        help="resolve the service name to a virtual IP (vip) or to task addresses (dnsrr)",
    )
    .for_all(),
    *_policy("update", "rollback if the order defaults to start-first, else pause", *FailureAction),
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
        help="maximum number of job tasks to run concurrently (0 for all)",
        default="all",
    )
    .for_all(),
    *within("schedule", "x-schedule.", "", SCHEDULE),
    Option("task.stop_after_disconnect_ns", ON_DISCONNECT, "x-on-disconnect")
    .by(
        "on-disconnect",
        help=(
            "task behavior when its node loses contact with the leader; stop-after ensures that "
            "it never runs twice"
        ),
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
    """Yield the path and a description of each setting of a service that only admins may use."""
    yield from reserved(spec, (*SERVICE, *_OTHERS), PLAIN)
    if user := confinement.run_by_node(spec.task):
        yield "task.run.user", user
