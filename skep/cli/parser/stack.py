"""Flags for `skep stack` and `skep import`."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from skep.cli.options import (
    ChoiceOptions,
    ClusterOptions,
    FilterOptions,
    ListOptions,
    Options,
    ProjectCommandOptions,
    ProjectOptions,
    RolloutOptions,
    StaleOptions,
    TimedWaitOptions,
)
from skep.cli.parser.follow import add_follow_commands
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    add_file_choices,
    budget_override,
    command,
    listing,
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
from skep.cli.parser.project import file_context_flags, project_flags
from skep.cli.parser.pull import add_pull_flag


class StackChangeOptions(ProjectCommandOptions, ChoiceOptions):
    """Options shared by the commands that plan or apply stack files."""

    prune: bool = False
    ignore_orphans: bool = False
    resolve_image: str = "keep"
    preview: str = ""
    allow: Sequence[str] = ()
    preview_env: Sequence[str] = ()
    no_deps: bool = False
    no_build: bool = False
    rebuild: bool = False
    keep_images: bool = False
    is_up: bool = False
    """Whether this is `skep up` or its plan, which treat existing tasks as Compose does."""
    force_recreate: bool = False
    always_recreate_deps: bool = False
    no_recreate: bool = False
    no_start: bool = False
    scale: Sequence[str] = ()
    grace_s: int | None = None
    run_commands: bool = False


class StackPlanOptions(ListOptions, StackChangeOptions):
    """Options for `skep plan`."""

    diff: bool


class StackConfigOptions(ProjectOptions):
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


class StackRemoveOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep stack rm`."""

    names: list[str]
    volumes: bool
    force: bool


class StackWaitOptions(ClusterOptions, RolloutOptions):
    """Options for `skep stack wait`."""

    name: str


def stack(stack: Subparsers) -> None:
    """Add the commands of `skep stack`."""
    text = "deploy a new stack or update an existing stack"
    command(
        stack,
        "deploy",
        "stack.deploy",
        StackDeployOptions,
        text,
        _add_stack_deploy_flags,
        aliases=("up",),
    )
    _add_promote_command(stack)
    add_follow_commands(stack)
    text = "print the merged and normalized stack files"
    config = command(stack, "config", "stack.config", StackConfigOptions, text, _add_file_flags)
    text = "stack name, as for 'skep up'"
    config.value("-p --project-name", "PROJECT", text, dest="name", default=argparse.SUPPRESS)
    config.choice("--format", "yaml|json", "output format (default: yaml)", default="yaml")
    config.choice(
        "--engine",
        "process|docker",
        "engine for services that specify neither an engine nor an image (default: process, or "
        "docker if they require it)",
    )
    config.switch(
        "--strict", "fail on errors that would prevent a deploy, such as a service without an image"
    )
    config.switch("-q --quiet", "only validate the files, without printing them; implies --strict")
    config.switch("--no-interpolate", "do not interpolate variables or validate keys")
    command(stack, "ls", "wholestack.ls", StackListOptions, "list stacks", listing, target, stale)
    text = "list the tasks in a stack, including terminated tasks"
    command(
        stack, "ps", "stack.ps", StackTasksOptions, text, listing, target, task_filter
    ).argument("name", "STACK")
    text = "wait for a stack's latest deploy to converge"
    wait = command(stack, "wait", "wait.stack", StackWaitOptions, text, target, wait_only_flags)
    wait.argument("name", "STACK")
    text = "list the services in a stack"
    services = command(
        stack,
        "services",
        "stack.services",
        StackServicesOptions,
        text,
        listing,
        target,
        service_filter,
    )
    services.argument("name", "STACK")
    rm = command(
        stack, "rm", "stack.rm", StackRemoveOptions, "remove one or more stacks", target, waiting
    )
    rm.refs("STACK", name="names")
    rm.switch("-v --volumes", "also delete the stacks' named and anonymous volumes")
    rm.switch("-f --force -y --yes", "do not prompt before deleting data")


def plan(command: Parser) -> None:
    """Add the options of `skep plan`."""
    command.options_type = StackPlanOptions
    command.set_defaults(is_up=True)
    command.argument("services", "SERVICE", "only plan these services", nargs="*")
    command.switch("--no-deps", "do not also plan the dependencies of the named services")
    command.switch("--diff", "show the old and new value of each changed setting")
    command.switch("--run-commands", "run the files' builds, x-command and sops, to compare them")
    listing(command)
    _add_preview_options(command)
    _add_image_flags(command)
    _add_apply_flags(command)
    add_pull_flag(command)
    project_flags(command, file_flags="-f --file -c")
    command.epilog = "Exits with 8 if anything would change, or else with 9 if it cannot tell."


class StackDeployOptions(RolloutOptions, StackChangeOptions):
    """Options for `skep up` and `skep stack deploy`."""

    keep: bool = False
    message: str = ""
    expires: float | None = None
    build_only: bool = False
    dry_run: bool = False
    quiet_build: bool = False
    no_color: bool = False
    attach: bool = False


def _add_stack_deploy_flags(deploy: Parser) -> None:
    _add_file_flags(waiting(target(deploy), for_updates=True))
    add_deploy_flags(deploy)


def add_deploy_flags(deploy: Parser) -> None:
    """Add the options that `skep up` and `skep stack deploy` share."""
    deploy.options_type = StackDeployOptions
    deploy.argument("services", "SERVICE", "only deploy these services", nargs="*")
    deploy.switch("--no-deps", "do not also deploy the dependencies of the named services")
    deploy.switch("-q --quiet", "suppress progress output")
    deploy.switch("-y --yes", "do not ask about another working copy or a public database port")
    text = "keep the changes if the deploy fails, instead of rolling them back"
    deploy.switch("--keep", text)
    budget_override(deploy)
    storage_confirmation(deploy)
    deploy.value("-m --message", "TEXT", "description to show in the stack's history", default="")
    _add_preview_options(deploy)
    text = "remove the preview and its volumes this long after its last deploy (default: 3d)"
    deploy.value("--expires", "DURATION", text, type=seconds)
    _add_build_flags(deploy)
    _add_apply_flags(deploy)


class StackPromoteOptions(StackDeployOptions):
    """Options for `skep stack release`."""

    source: str
    mappings: Sequence[str] = ()
    skip: Sequence[str] = ()


def _add_promote_command(stack: Subparsers) -> None:
    text = "release the running images of one stack to another, without rebuilding them"
    promote = command(stack, "release", "promote.promote", StackPromoteOptions, text, target)
    waiting(promote, for_updates=True)
    promote.argument("source", "SOURCE", "the stack that runs the images, such as staging")
    promote.argument("name", "TARGET", "the stack to release them to")
    text = "the target's stack file; can be repeated (default: keep its current configuration)"
    promote.values("-c -f --compose-file --file", "FILE", text, dest="files")
    promote.values("--profile", "NAME", "also deploy the services in this profile", dest="profiles")
    promote.values("--env-file", "FILE", "read variables from a file", dest="env_files")
    text = "take a service's image from a service with a different name; can be repeated"
    promote.values("--map", "SERVICE=SOURCE_SERVICE", text, dest="mappings")
    promote.values("--skip", "SERVICE", "keep this service's running image; can be repeated")
    promote.value("-m --message", "TEXT", "description to show in the stack's history", default="")
    promote.switch("--prune", "remove services that are no longer in the stack file")
    budget_override(promote)
    storage_confirmation(promote)
    port_confirmation(promote)
    promote.switch("-q --quiet", "suppress progress output")


def _add_preview_options(command: Parser) -> None:
    text = (
        "name of a preview, such as 'pr-12': a separate copy of the stack with its own names, "
        "volumes, ports and hostnames"
    )
    command.value("--preview", "NAME", text, default="")
    text = (
        "allow the preview to use an external resource, such as network:proxy or "
        "bind:/srv/media:ro; can be repeated"
    )
    command.values("--allow", "KIND:VALUE", text)
    text = "set a variable for the preview's stack files; previews do not inherit the environment"
    command.values("--env", "NAME[=VALUE]", text, dest="preview_env")


def _add_build_flags(command: Parser) -> None:
    text = "build and push the images of services with 'build', without deploying"
    command.switch("--build-only", text)
    _add_image_flags(command)


def _add_image_flags(command: Parser) -> None:
    text = "do not build or resolve images; deploy the files with the images that are running"
    command.switch("--keep-images", text)
    text = "do not build; deploy the most recently pushed images of services with 'build'"
    command.switch("--no-build", text)


def _add_apply_flags(command: Parser) -> None:
    add_file_choices(command)
    text = "remove services that are no longer in the stack file"
    command.switch("--prune --remove-orphans", text)
    text = "when to follow tags; auto, the default of 'stack deploy', does unless there is storage"
    command.choice("--resolve-image", "auto|always|changed|never", text, default="auto")


class _File(argparse.Action):
    """Collects stack files. With Compose's spelling, the stack is named as `skep up` names it."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        path: object,
        flag: str | None = None,
    ) -> None:
        namespace.files = [*namespace.files, path]
        if flag in ("-f", "--file"):
            namespace.is_docker_command = False


def _add_file_flags(command: Parser) -> None:
    text = (
        "stack file, or '-' for stdin; multiple files are merged in order (default: compose.yaml "
        "and its override file, in the current directory or a parent)"
    )
    names = "-c -f --compose-file --file"
    command.value(names, "FILE", text, action=_File, default=[], dest="files")
    file_context_flags(command)
    command.set_defaults(is_docker_command=True)
    command.argument(
        "name",
        "STACK",
        "stack name (default: the file's 'name')",
        nargs="?",
        default=argparse.SUPPRESS,
    )


class ImportSwarmOptions(Options):
    """Options for `skep import swarm`."""

    folder: str | None
    host: str | None
    secrets: bool
    overwrite: bool


def importers(parent: Subparsers) -> None:
    """Add the commands of `skep import`."""
    text = "generate stack files from the services of a Docker Swarm, without modifying it"
    swarm = command(parent, "swarm", "swarm.import_swarm", ImportSwarmOptions, text)
    text = "output directory (default: only preview the import)"
    swarm.argument("folder", "DIR", text, nargs="?")
    swarm.value(
        "-H --host",
        "HOST",
        "Docker daemon of a Swarm manager: unix:///SOCKET, tcp://HOST:PORT or ssh://USER@HOST "
        "(default: $DOCKER_HOST, then unix:///var/run/docker.sock)",
    )
    swarm.switch(
        "--secrets",
        "also copy secrets, by running 'cat' in the containers that mount them on this daemon",
    )
    swarm.switch("--overwrite", "overwrite existing files that differ (default: keep them)")
