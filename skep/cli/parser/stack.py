"""Stacks, and `skep import`, which writes their files."""

from __future__ import annotations

from collections.abc import Sequence

from skep.cli.options import (
    ClusterOptions,
    FilterOptions,
    ListOptions,
    LogOptions,
    Options,
    RolloutOptions,
    StaleOptions,
    TimedWaitOptions,
)
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    awaiting,
    command,
    count,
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


class StackFileOptions(Options):
    """Selects the stack files to read."""

    files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    env_files: Sequence[str] = ()
    name: str = ""


class StackChangeOptions(ClusterOptions, StackFileOptions):
    """Options shared by the commands that plan or apply stack files."""

    prune: bool = False
    resolve_image: str = "always"
    preview: str = ""
    allow: Sequence[str] = ()
    preview_env: Sequence[str] = ()


class StackPlanOptions(ListOptions, StackChangeOptions):
    """Options for `skep stack plan`."""


class StackConfigOptions(StackFileOptions):
    """Options for `skep stack config`."""

    format: str
    engine: str | None
    strict: bool
    quiet: bool
    no_interpolate: bool


class StackListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep stack ls`."""


class StackTasksOptions(ClusterOptions, ListOptions, FilterOptions):
    """Options for `skep stack ps`."""

    name: str


class StackServicesOptions(ClusterOptions, ListOptions, FilterOptions):
    """Options for `skep stack services`."""

    name: str


class StackLogsOptions(LogOptions):
    """Options for `skep stack logs`."""

    name: str


class StackWhyOptions(ClusterOptions):
    """Options for `skep stack why`."""

    format: str
    refs: list[str]


class StackWaitOptions(ClusterOptions, RolloutOptions):
    """Options for `skep stack wait`."""

    ref: str


class StackRemoveOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep stack rm`."""

    names: list[str]
    volumes: bool
    force: bool


def stack(stack: Subparsers) -> None:
    """Add the commands of `skep stack`."""
    text = "create or update a stack"
    command(stack, "deploy", "stack.deploy", StackDeployOptions, text, deploy, aliases=("up",))
    text = "show what a deploy would do; exits with 8 if that is anything"
    plan = command(
        stack, "plan", "plan.plan", StackPlanOptions, text, listing, target, _reads_files
    )
    _add_preview_options(plan)
    _chooses(plan)
    text = "print stack files merged and normalized"
    config = command(stack, "config", "stack.config", StackConfigOptions, text, _reads_files)
    config.choice("--format", "yaml|json", default="yaml")
    config.choice(
        "--engine",
        "process|docker",
        "what runs services that name neither an engine nor an image (default: process, or docker "
        "if only that can run them)",
    )
    config.switch("--strict", "fail where a deployment would, as for a service without an image")
    config.switch("-q --quiet", "print nothing, only check; implies --strict")
    config.switch("--no-interpolate", "don't replace variables, and don't check keys")
    command(stack, "ls", "wholestack.ls", StackListOptions, "list stacks", listing, target, stale)
    text = "list a stack's tasks, including ended ones"
    command(stack, "ps", "stack.ps", StackTasksOptions, text, listing, target, of_tasks).argument(
        "name", "STACK"
    )
    text = "list a stack's services"
    services = command(
        stack,
        "services",
        "stack.services",
        StackServicesOptions,
        text,
        listing,
        target,
        of_services,
    )
    services.argument("name", "STACK")
    text = "print the output of a stack's tasks"
    logs = command(stack, "logs", "logs.of_stack", StackLogsOptions, text, target)
    logs.argument("name", "STACK")
    logs.argument("refs", "SERVICE", "only of this service, such as 'web'", nargs="*")
    of_output(logs)
    text = "explain why stacks are not running as specified"
    command(stack, "why", "why.of_stack", StackWhyOptions, text, target, report).refs("STACK")
    text = "wait until a stack runs as it was last deployed"
    command(stack, "wait", "wholestack.wait", StackWaitOptions, text, target, awaiting).argument(
        "ref", "STACK"
    )
    _past(stack)
    rm = command(stack, "rm", "stack.rm", StackRemoveOptions, "remove stacks", target, waiting)
    rm.refs("STACK", name="names")
    rm.switch("-v --volumes", "also their volumes, with all files")
    rm.switch("-f --force -y --yes", "don't ask before files are deleted")


class StackRollbackOptions(ClusterOptions, RolloutOptions):
    """Options for `skep stack rollback`."""

    force: bool
    ref: str
    to: int | None


class StackHistoryOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep stack history`."""

    ref: str


class StackDiffOptions(StackChangeOptions):
    """Options for `skep stack diff`."""

    ref: str
    old: int | None
    new: int | None
    live: bool
    format: str


class StackShowOptions(ClusterOptions):
    """Options for `skep stack show`."""

    ref: str
    revision: int | None
    format: str


def _past(stack: Subparsers) -> None:
    text = "go back to an earlier revision, all services together"
    rollback = command(stack, "rollback", "release.rollback", StackRollbackOptions, text, target)
    waiting(rollback, for_updates=True)
    rollback.switch("-q --quiet", "don't show progress")
    text = "don't ask before starting an earlier version of a service on newer data"
    rollback.switch("-f --force", text)
    rollback.argument("ref", "STACK")
    rollback.value("--to", "REVISION", "which one (default: the one before)", type=count)
    text = "list what was deployed as a stack"
    history = command(
        stack, "history", "release.history", StackHistoryOptions, text, listing, target, stale
    )
    history.argument("ref", "STACK")
    diff = command(
        stack, "diff", "release.diff", StackDiffOptions, "compare two revisions of a stack", target
    )
    diff.argument("ref", "STACK")
    diff.argument("old", "A", "a revision (default: the one before B)", nargs="?", type=count)
    diff.argument("new", "B", "a revision (default: the present one)", nargs="?", type=count)
    diff.switch("--live", "compare that revision with the services that there are")
    text = "compare the services that there are with this stack file; may be repeated"
    diff.values("-c -f --compose-file --file", "FILE", text, dest="files")
    diff.choice("--format", "text|json|yaml", default="text")
    diff.set_defaults(prune=True, resolve_image="changed")
    text = "print a revision as a stack file"
    file = command(stack, "show", "release.show_file", StackShowOptions, text, target)
    file.argument("ref", "STACK")
    file.value("--revision", "N", "which one (default: the present one)", type=count)
    file.choice("--format", "yaml|json", default="yaml")


class StackDeployOptions(RolloutOptions, StackChangeOptions):
    """Options for `skep deploy` and `skep stack deploy`."""

    keep: bool = False
    expires: float | None = None
    build_only: bool = False
    no_build: bool = False


def deploy(deploy: Parser) -> None:
    """Add the options of `skep deploy`."""
    deploy.options_type = StackDeployOptions
    waiting(target(deploy), for_updates=True)
    _reads_files(deploy)
    deploy.switch("-q --quiet", "don't show progress")
    text = "after a failure, leave everything as it is; the default takes the whole deploy back"
    deploy.switch("--keep", text)
    _add_preview_options(deploy)
    text = "remove the preview so long after its last deploy, with its volumes (default: 3d)"
    deploy.value("--expires", "DURATION", text, type=seconds)
    _builds(deploy)
    _chooses(deploy)


def _add_preview_options(command: Parser) -> None:
    text = (
        "a copy of the stack beside it, such as 'pr-12', with its own names, volumes, ports and "
        "host names"
    )
    command.value("--preview", "NAME", text, default="")
    text = (
        "let the preview use something outside itself, such as network:proxy or bind:/srv/media:ro;"
        " may be repeated"
    )
    command.values("--allow", "KIND:VALUE", text)
    text = "pass a variable to the preview's files, which get no others from the environment"
    command.values("--env", "NAME[=VALUE]", text, dest="preview_env")


def _builds(command: Parser) -> None:
    text = "build the images of services with 'build', and send them to the cluster; deploy nothing"
    command.switch("--build-only", text)
    text = "build nothing: deploy the newest images that the cluster has of services with 'build'"
    command.switch("--no-build", text)


def _chooses(command: Parser) -> None:
    command.switch("--prune", "remove services that the file no longer names")
    text = "when to ask registries for the digests of images (default: always)"
    command.choice("--resolve-image", "always|changed|never", text, default="always")


def _reads_files(command: Parser) -> None:
    text = (
        "'-' is stdin; several files are merged in this order (default: compose.yaml and its "
        "override, in this folder or one above)"
    )
    command.values("-c -f --compose-file --file", "FILE", text, dest="files")
    command.values("--profile", "NAME", "deploy services of this profile as well", dest="profiles")
    text = "a file of variables (default: .env beside the first stack file)"
    command.values("--env-file", "FILE", text, dest="env_files")
    command.argument("name", "STACK", "default: the file's 'name'", nargs="?", default="")


class ImportSwarmOptions(Options):
    """Options for `skep import swarm`."""

    folder: str | None
    host: str | None
    secrets: bool
    overwrite: bool


def bring(bring: Subparsers) -> None:
    """Add the commands of `skep import`."""
    text = "write stack files for the services of a Docker Swarm, which isn't changed"
    swarm = command(bring, "swarm", "swarm.bring", ImportSwarmOptions, text)
    text = "where to write the files (default: only show what there is)"
    swarm.argument("folder", "FOLDER", text, nargs="?")
    swarm.value(
        "-H --host",
        "HOST",
        "the engine of a Swarm's manager: unix:///SOCKET, tcp://HOST:PORT or ssh://USER@HOST "
        "(default: $DOCKER_HOST, then unix:///var/run/docker.sock)",
    )
    swarm.switch(
        "--secrets",
        "also copy secrets, by running 'cat' in containers of this engine that have them",
    )
    swarm.switch("--overwrite", "replace files that differ (default: keep them)")
