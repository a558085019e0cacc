"""Web UI actions for stacks: validate, plan, deploy, roll back and remove."""

from __future__ import annotations

import errno
import posixpath
import re
import stat
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TypeVar

import msgspec
import yaml

from skep import client, stackfile
from skep.client import Cluster
from skep.client.stack_errors import list_rejections
from skep.domain import bundles, shipping
from skep.domain.base import Struct
from skep.domain.checks.project import is_project_path
from skep.domain.checks.service import check_stack
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.domain.options.option import with_value
from skep.domain.project import below, contains, lineage
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import LocalPath
from skep.errors import Rejected
from skep.explain import diff as differ
from skep.explain.changelog import describe_rollback_goal
from skep.explain.stacks import (
    downgrade_warning,
    rollback_command,
)
from skep.explain.text import join_names
from skep.stackfile import ParsedStack, ReadOptions, StackFileError, StackText
from skep.stackfile.mounts import ScanRequest, scan_nothing
from skep.ui.accounts import compute, parse
from skep.ui.calls import (
    FILES_BYTES,
    BadRequest,
    Change,
    Params,
    Plan,
    Problem,
    optional_int,
    require_permission,
    require_str,
)
from skep.ui.deploy_effects import describe_plan, is_dangerous, list_members

T = TypeVar("T")

FILE = "stack.yml"
ENV_FILE = ".env"
# The virtual directory of uploaded files. It must not match a real path on any node.
VIRTUAL_DIRECTORY = "/the-page"
_LOCATION = re.compile(rf" ?\(?{re.escape(FILE)}:([0-9]+):([0-9]+)\)?:?")


_KINDS = {
    PlannedChange.NONE: "unchanged",
    PlannedChange.CREATE: "new",
    PlannedChange.REPLACE: "changed",
    PlannedChange.ADJUST: "changed",
    PlannedChange.RESTART: "restarted",
    PlannedChange.RUN: "run",
    PlannedChange.REMOVE: "removed",
}

_FILE, _DIRECTORY = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755


class ServiceChange(Struct, frozen=True, kw_only=True):
    """One service in the manager's plan, as the web UI displays it."""

    name: str
    what: str
    """One of "new", "changed", "restarted", "run", "unchanged", "kept" and "removed"."""
    lines: tuple[str, ...] = ()
    """The settings that differ, prefixed with "-" or "+"."""


def read(
    params: Params, engine: str, has_containers: bool = True
) -> tuple[ParsedStack, tuple[Problem, ...]]:
    """Parse and validate the stack file in a request.

    Args:
        params: `file` is the stack file, and `files` maps the paths of referenced files to their
            base64 content. Variables are read from an uploaded `.env`, never from this process's
            environment.
        engine: Default engine for services that do not specify one.
        has_containers: Whether the cluster can run container images.

    Returns:
        The stack and any warnings.

    Raises:
        BadRequest: The stack file is invalid.
    """
    files = _decode_uploads(params)
    warnings: list[stackfile.StackWarning] = []
    try:
        env_file = stackfile.EnvFile(ENV_FILE, files.get(ENV_FILE, b""))
        variables = stackfile.read_variables(env_file, {}, warnings.append, stackfile.Decryptor())

        def read_upload(path: str) -> bytes:
            name = path.removeprefix(f"{VIRTUAL_DIRECTORY}/")
            if name not in files and posixpath.basename(name) not in files:
                raise FileNotFoundError(
                    errno.ENOENT, 'file not uploaded; add it with "Open files"', name
                )
            return files.get(name, files.get(posixpath.basename(name), b""))

        options = ReadOptions(
            environ=variables,
            name=str(params.get("name") or ""),
            directory=VIRTUAL_DIRECTORY,
            warn=warnings.append,
            open=read_upload,
            scan=lambda request: scan_uploads(files, request),
            default_engine=engine,
            has_containers=has_containers,
        )
        stack = stackfile.read([StackText(FILE, require_str(params, "file"))], options)
    except StackFileError as error:
        messages = (str(error), *error.additional_errors)
        raise BadRequest("invalid stack file", tuple(map(parse_problem, messages))) from None
    _validate(stack)
    return stack, tuple(parse_problem(str(item)) for item in stackfile.summarize(warnings))


def _decode_uploads(params: Params) -> Mapping[str, bytes]:
    files = params.get("files") or {}
    if not isinstance(files, dict):
        raise BadRequest("invalid 'files': must be a map of file names to contents")
    try:
        return {
            str(name).removeprefix("./"): b64decode(str(content)) for name, content in files.items()
        }
    except ValueError as error:
        raise BadRequest(f"invalid 'files': {error}") from None


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that writes multiline strings as literal blocks, for easier editing."""


def _represent(dumper: yaml.SafeDumper, value: str) -> yaml.ScalarNode:
    style = "|" if "\n" in value else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)


_Dumper.add_representer(str, _represent)


def write(spec: StackSpec) -> str:
    """Render a stack spec as a deployable stack file."""
    return _dump_yaml(stackfile.stack_values(spec))


def settings(spec: ServiceSpec) -> str:
    """Render a service spec in stack file format."""
    values = stackfile.stack_values(StackSpec(name=spec.name, services=(spec,)))
    return _dump_yaml(values["services" if spec.schedule is None else "jobs"])


def _dump_yaml(values: object) -> str:
    return yaml.dump(values, Dumper=_Dumper, sort_keys=False, allow_unicode=True)


def parse_problem(message: str) -> Problem:
    """Convert a stack file error to a `Problem` at the first location that it mentions."""
    message = message.replace(f"{VIRTUAL_DIRECTORY}/", "./")
    match = _LOCATION.search(message)
    if match is None:
        return Problem(text=message)
    rest = message[: match.start()] + message[match.end() :]
    text = _LOCATION.sub(r" line \1", rest).strip()
    return Problem(text=text, line=int(match[1]), column=int(match[2]))


def _to_bad_request(error: client.ClientError, stack: ParsedStack) -> BadRequest:
    """Convert a manager's errors to a `BadRequest` with their locations in the file."""
    messages = stackfile.rank_errors(list_rejections(error, stack))
    return BadRequest("the stack was rejected by the manager", tuple(map(parse_problem, messages)))


def _validate(stack: ParsedStack) -> None:
    """Validate a stack as the manager would, and reject relative host paths.

    Raises:
        BadRequest: The stack is invalid.
    """
    try:
        check_stack(stack.spec)
    except Rejected as error:
        invalid = client.InvalidArgument(str(error), {"field": error.field})
        raise _to_bad_request(invalid, stack) from None
    problems = [
        parse_problem(
            f"{stack.locations['service', spec.name]}: relative path {path.decode()!r} cannot be "
            "resolved on nodes; use an absolute path"
        )
        for spec in stack.spec.services
        if (path := _find_relative_path(spec))
    ]
    if problems:
        raise BadRequest("invalid stack file", tuple(problems))


def _find_relative_path(spec: ServiceSpec) -> bytes:
    """Return the first relative path in a service spec, or b"" if there is none."""
    mounts = tuple(mount for mount in spec.task.run.mounts if mount.project is None)
    spec = with_value(spec, "task.run.mounts", mounts)
    match = re.search(rb'"%s(/[^"]*)?"' % VIRTUAL_DIRECTORY.encode(), msgspec.json.encode(spec))
    return b"." + (match[1] or b"") if match else b""


def _describe_services(plan: PlanStackResponse, mask: bool = False) -> tuple[ServiceChange, ...]:
    changes = (
        ServiceChange(name=item.name, what=_KINDS[item.change], lines=_diff_lines(item, mask))
        for item in plan.services
    )
    return (*changes, *(ServiceChange(name=name, what="kept") for name in plan.retained))


def _diff_lines(service: PlannedService, mask: bool) -> tuple[str, ...]:
    if service.old is None or service.new is None:
        return ()
    changes = differ.changes(service.old, service.new)
    if mask:
        changes = differ.conceal_changes(changes, service.old, service.new)
    return tuple(differ.lines(changes))


def _join_diffs(services: Iterable[ServiceChange]) -> list[str]:
    return [line for item in services if item.lines for line in (f"{item.name}:", *item.lines)]


async def deploy(cluster: Cluster, params: Params) -> Plan:
    """Plan the deployment of a stack file."""
    engine = (await cluster.info()).cluster.default_engine
    has_containers = engine == DOCKER or DOCKER in await cluster.nodes.engines()
    # Without this parameter, the stack's name comes from the file.
    if name := str(params.get("name") or ""):
        await require_permission(cluster, stack=name)
    stack, warnings = await parse(read, params, engine, has_containers)
    await require_permission(cluster, stack=stack.spec.name)
    should_prune = bool(params.get("prune"))

    async def send(method: Callable[..., Awaitable[T]]) -> T:
        try:
            return await method(
                stack.spec, configs=stack.configs, secrets=stack.secrets, prune=should_prune
            )
        except client.ClientError as error:
            if error.others or isinstance(error, client.InvalidArgument | client.AlreadyExists):
                raise _to_bad_request(error, stack) from None
            raise

    plan = await send(cluster.stacks.plan)
    services = await compute(_describe_services, plan)
    prune = " --prune" if should_prune else ""
    return Plan(
        effects=tuple(await describe_plan(cluster, plan)),
        command=f"skep stack deploy{prune} -c {FILE} {stack.spec.name}",
        redefines=stack.spec.name,
        is_dangerous=is_dangerous(plan),
        starts=await list_members(cluster, stack.spec.name, plan.services),
        details={"stack": stack.spec.name, "services": services, "warnings": warnings},
        apply=lambda: send(
            partial(
                cluster.stacks.deploy,
                accept_new_storage=plan.has_new_storage,
                accept_public_ports=plan.opens_database,
            )
        ),
    )


async def rollback(cluster: Cluster, params: Params) -> Plan:
    """Plan a stack rollback to an earlier revision."""
    stack = await cluster.stacks.get(require_str(params, "ref"))
    await require_permission(cluster, stack=stack.name)
    target = optional_int(params, "revision") or None
    try:
        plan = await cluster.stacks.plan_rollback(stack.name, target)
    except client.NotFound as error:
        raise BadRequest(error.message) from None
    services, downgrades = await compute(_describe_services, plan), plan.rollback.downgrades
    changed = [service for service in plan.services if service.change is not PlannedChange.NONE]
    return Plan(
        effects=(
            *([downgrade_warning(downgrades)] if downgrades else []),
            f"{describe_rollback_goal(stack.name, plan, target)}; volume data is not affected",
            *await describe_plan(cluster, plan),
        ),
        details={
            "lines": _join_diffs(services),
            "masked_lines": _join_diffs(await compute(_describe_services, plan, True)),
        },
        command=rollback_command(stack.name, target or 0),
        redefines=stack.name,
        is_dangerous=is_dangerous(plan) or bool(downgrades),
        starts=await list_members(cluster, stack.id, changed),
        # The user has confirmed the effects above, including the warning.
        apply=lambda: cluster.stacks.rollback(
            stack.id,
            target,
            force=bool(downgrades),
            token=plan.rollback.token,
            accept_new_storage=plan.has_new_storage,
        ),
    )


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan the removal of a stack."""
    stack = await cluster.stacks.get(require_str(params, "ref"))
    services = [view.service.name for view in await cluster.services.list(stack=stack.id)]
    return Plan(
        effects=(
            f"{stack.name} will be removed with its services, networks, configs and secrets",
            f"tasks will be stopped for {join_names(services) or 'no services'}",
            *(
                f"it will stop following {view.url}, and its age key will be deleted"
                for view in await cluster.git.status(stack.name)
            ),
            "volume data will be preserved",
        ),
        command=f"skep stack rm {stack.name}",
        is_dangerous=True,
        apply=lambda: cluster.stacks.remove(stack.id),
    )


CHANGES = (
    Change("deploy", "Control/DeployStack", deploy, limit_bytes=FILES_BYTES),
    Change("rollback-stack", "Control/DeployStack", rollback),
    Change("remove-stack", "Control/RemoveStack", remove),
)


def scan_uploads(files: Mapping[str, bytes], request: ScanRequest) -> LocalPath:
    """Describe a project path, given the uploaded files by their relative paths.

    Browsers omit the directory of a selected file, so a file also matches by its base name. Uploads
    have no permissions, so a file is executable if it starts with "#!". The project directory
    itself is never complete.
    """
    path = request.path
    inside = {
        below(path, name): data
        for name, data in files.items()
        if path != "." and is_project_path(name) and contains(path, name)
    }
    if "" in inside or (not inside and posixpath.basename(path) in files):
        data = inside[""] if inside else files[posixpath.basename(path)]
        return shipping.describe(path, [_build_file("", data)])
    if not inside:
        return scan_nothing(request)
    entries = {name: _build_file(name, data) for name, data in inside.items()}
    for parent in {parent for name in inside for parent in list(lineage(name))[1:]}:
        name = "" if parent == "." else parent
        entries[name] = bundles.Entry(path=name.encode(), mode=_DIRECTORY)
    names = sorted(entries, key=lambda name: name.encode().split(b"/"))
    return shipping.describe(path, [entries[name] for name in names])


def _build_file(name: str, data: bytes) -> bundles.Entry:
    mode = _FILE | (0o111 if data.startswith(b"#!") else 0)
    return bundles.Entry(path=name.encode(), mode=mode, data=data)
