"""A stack file on the page: what is wrong with it, and what its deployment would change."""

from __future__ import annotations

import errno
import posixpath
import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec
import yaml

from skep import client, stackfile
from skep.client import Cluster
from skep.domain.base import Struct
from skep.domain.checks.service import check_stack
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.stacks import default_rollback_target
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.errors import Rejected
from skep.explain import diff as differ
from skep.explain.stackerrors import placed
from skep.explain.stacks import downgrade_warning
from skep.explain.storage import anonymous_volume_notes, placement_notes
from skep.explain.text import listed
from skep.stackfile import Reading, ReadStack, StackFileError, StackText
from skep.ui.accounts import compute, parse
from skep.ui.calls import Given, Plan, Problem, Wrong, number, text

T = TypeVar("T")

FILE = "stack.yml"
VARIABLES = ".env"
# The folder in which the page's files seem to be. Nothing on a node may be meant by it.
FOLDER = "/the-page"
_PLACE = re.compile(rf" ?\(?{re.escape(FILE)}:([0-9]+):([0-9]+)\)?:?")


_KINDS = {
    PlannedChange.NONE: "unchanged",
    PlannedChange.CREATE: "new",
    PlannedChange.REPLACE: "changed",
    PlannedChange.ADJUST: "changed",
    PlannedChange.RESTART: "restarted",
    PlannedChange.RUN: "run",
    PlannedChange.REMOVE: "removed",
}
_EFFECTS = {
    PlannedChange.CREATE: "{} will be created",
    PlannedChange.RUN: "{} will run",
    PlannedChange.REPLACE: "{} will be updated: its tasks are replaced",
    PlannedChange.ADJUST: "{} will be updated without replacing tasks",
    PlannedChange.RESTART: "{} will be restarted because a dependency is updated",
    PlannedChange.REMOVE: "{} will be removed, with all tasks",
}


class ServiceChange(Struct, frozen=True, kw_only=True):
    """One service in the manager's plan, as the web UI displays it."""

    name: str
    what: str
    """One of "new", "changed", "restarted", "run", "unchanged", "kept" and "removed"."""
    lines: tuple[str, ...] = ()
    """The settings that differ, prefixed with "-" or "+"."""


def read(
    given: Given, engine: str, has_containers: bool = True
) -> tuple[ReadStack, tuple[Problem, ...]]:
    """The stack in `file`, with warnings. `files` are others beside it, in base64 by their paths;
    variables come from `.env` among them, and never from this process. `engine` runs services that
    name none, and images need a cluster that `has_containers`. Raises Wrong."""
    files = _beside(given)
    warnings: list[str] = []
    try:
        variables = stackfile.read_dotenv(
            stackfile.decode(files.get(VARIABLES, b""), file=VARIABLES),
            file=VARIABLES,
            environ={},
            warn=warnings.append,
        )

        def content(path: str) -> bytes:
            name = path.removeprefix(f"{FOLDER}/")
            if name not in files and posixpath.basename(name) not in files:
                raise FileNotFoundError(errno.ENOENT, "add this file to the page as well", name)
            return files.get(name, files.get(posixpath.basename(name), b""))

        reading = Reading(
            environ=variables,
            name=str(given.get("name") or ""),
            folder=FOLDER,
            warn=warnings.append,
            open=content,
            default_engine=engine,
            has_containers=has_containers,
        )
        stack = stackfile.read([StackText(FILE, text(given, "file"))], reading)
    except StackFileError as error:
        found = (str(error), *error.others)
        raise Wrong("the file has errors", tuple(map(problem, found))) from None
    _check(stack)
    return stack, tuple(map(problem, warnings))


def _beside(given: Given) -> Mapping[str, bytes]:
    files = given.get("files") or {}
    if not isinstance(files, dict):
        raise Wrong("'files' must be a map of names and contents")
    try:
        return {str(name).removeprefix("./"): b64decode(str(of)) for name, of in files.items()}
    except ValueError as error:
        raise Wrong(f"'files': {error}") from None


class _Dumper(yaml.SafeDumper):
    """Writes texts of several lines as such, since people will change them."""


def _represent(dumper: yaml.SafeDumper, value: str) -> yaml.ScalarNode:
    style = "|" if "\n" in value else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)


_Dumper.add_representer(str, _represent)


def write(spec: StackSpec) -> str:
    """A stack as a file that can be deployed."""
    return _written(stackfile.stack_values(spec))


def settings(spec: ServiceSpec) -> str:
    """A service as it is in stack files."""
    return _written(stackfile.stack_values(StackSpec(name=spec.name, services=(spec,)))["services"])


def _written(values: object) -> str:
    return yaml.dump(values, Dumper=_Dumper, sort_keys=False, allow_unicode=True)


def problem(message: str) -> Problem:
    """An error of a stack file as the page shows it: the first place that it names is its own."""
    message = message.replace(f"{FOLDER}/", "./")
    found = _PLACE.search(message)
    if found is None:
        return Problem(text=message)
    rest = message[: found.start()] + message[found.end() :]
    text = _PLACE.sub(r" line \1", rest).strip()
    return Problem(text=text, line=int(found[1]), column=int(found[2]))


def refused(message: str, stack: ReadStack) -> Wrong:
    """An error of managers about a stack, at its place in the file."""
    return Wrong("the managers refuse this", (problem(placed(message, stack)),))


def _check(stack: ReadStack) -> None:
    """Find what managers would refuse. Raises Wrong."""
    try:
        check_stack(stack.spec)
    except Rejected as error:
        raise refused(str(error), stack) from None
    problems = [
        problem(
            f"{stack.places['service', spec.name]}: {found.decode()!r} is a path beside this "
            "file, which nodes don't have; write an absolute one"
        )
        for spec in stack.spec.services
        if (found := _relative(spec))
    ]
    if problems:
        raise Wrong("the file has errors", tuple(problems))


def _relative(spec: ServiceSpec) -> bytes:
    """A path of the service that was relative."""
    found = re.search(rb'"%s(/[^"]*)?"' % FOLDER.encode(), msgspec.json.encode(spec))
    return b"." + (found[1] or b"") if found else b""


def _describe_services(plan: PlanStackResponse) -> tuple[ServiceChange, ...]:
    changes = (
        ServiceChange(name=service.name, what=_KINDS[service.change], lines=_diff_lines(service))
        for service in plan.services
    )
    return (*changes, *(ServiceChange(name=name, what="kept") for name in plan.kept))


def _diff_lines(service: PlannedService) -> tuple[str, ...]:
    if service.old is None or service.new is None:
        return ()
    return tuple(differ.lines(differ.changes(service.old, service.new)))


def _describe_effects(plan: PlanStackResponse) -> Iterator[str]:
    for change, sentence in _EFFECTS.items():
        if names := [service.name for service in plan.services if service.change is change]:
            yield sentence.format(", ".join(names))
    if plan.kept:
        yield f"{', '.join(plan.kept)} would no longer be in the file, but goes on running"
    for name in plan.networks_created:
        yield f"network {name} will be created"
    for name in plan.files_created:
        yield f"{name} will be created"
    for new, old in plan.renamed:
        yield f"{new} will replace {old} and take over its data"
    for service in plan.services:
        if service.unplaced:
            count = f"{service.unplaced} of {service.tasks} tasks"
            yield f"{count} of {service.name} cannot be placed: {service.problem}"
    if not plan.kept and all(service.change is PlannedChange.NONE for service in plan.services):
        yield "no service will change"


def _removes_services(plan: PlanStackResponse) -> bool:
    return any(service.change is PlannedChange.REMOVE for service in plan.services)


async def _read_storage_notes(cluster: Cluster, plan: PlanStackResponse) -> list[str]:
    """Return notes on what a deploy means for the data of its services."""
    specs = [service.new for service in plan.services if service.new is not None]
    if not any(spec.task.run.mounts for spec in specs):
        return []
    nodes = await cluster.nodes.list()
    volumes = [view.volume for view in await cluster.volumes.list(bind_mounts=True)]
    return await compute(_describe_storage, specs, nodes, volumes)


def _describe_storage(
    specs: Sequence[ServiceSpec], nodes: Sequence[Node], volumes: Sequence[Volume]
) -> list[str]:
    return [*placement_notes(specs, specs, volumes, nodes), *anonymous_volume_notes(specs, ())]


async def _check_permission(cluster: Cluster, stack: str) -> None:
    if refusal := (await cluster.people.rights(stack=stack)).refusal:
        raise Wrong(refusal)


async def deploy(cluster: Cluster, given: Given) -> Plan:
    """Deploy a stack file."""
    engine = (await cluster.info()).cluster.default_engine
    has_containers = engine == DOCKER or DOCKER in await cluster.nodes.engines()
    # Otherwise the file names the stack.
    if name := str(given.get("name") or ""):
        await _check_permission(cluster, name)
    stack, warnings = await parse(read, given, engine, has_containers)
    await _check_permission(cluster, stack.spec.name)
    is_prune = bool(given.get("is_prune"))

    async def send(method: Callable[..., Awaitable[T]]) -> T:
        try:
            return await method(
                stack.spec, configs=stack.configs, secrets=stack.secrets, is_prune=is_prune
            )
        except (client.InvalidArgument, client.AlreadyExists) as error:
            raise refused(str(error), stack) from None

    plan = await send(cluster.stacks.plan)
    services = await compute(_describe_services, plan)
    prune = " --prune" if is_prune else ""
    return Plan(
        effects=(*_describe_effects(plan), *await _read_storage_notes(cluster, plan)),
        command=f"skep stack deploy{prune} -c {FILE} {stack.spec.name}",
        is_dangerous=_removes_services(plan),
        details={"stack": stack.spec.name, "services": services, "warnings": warnings},
        act=lambda: send(cluster.stacks.deploy),
    )


async def rollback(cluster: Cluster, given: Given) -> Plan:
    """Return a stack to an earlier revision, all services together."""
    stack = await cluster.stacks.get(text(given, "ref"))
    await _check_permission(cluster, stack.name)
    history = await cluster.stacks.history(stack.id)
    kept = {row.number: row.spec for row in history}
    revision = number(given, "revision") or (default_rollback_target(history[0]) if history else 0)
    spec = kept.get(revision)
    if spec is None:
        raise Wrong(f"revision {revision} isn't kept; there are {', '.join(map(str, kept))}")
    plan = await cluster.stacks.plan(
        spec, is_prune=True, resolve_image=ResolveImage.NEVER, is_rollback=True
    )
    services = await compute(_describe_services, plan)
    downgrades = await cluster.stacks.list_downgrades(stack.id, revision)
    return Plan(
        effects=(
            *([downgrade_warning(downgrades)] if downgrades else []),
            f"{stack.name} will be as revision {revision} was; data in volumes stays as it is",
            *_describe_effects(plan),
            *(line for each in services if each.lines for line in (f"{each.name}:", *each.lines)),
        ),
        command=f"skep stack rollback {stack.name} --to {revision}",
        is_dangerous=_removes_services(plan) or bool(downgrades),
        # The user confirms the effects above, including the warning.
        act=lambda: cluster.stacks.rollback(stack.id, revision, force=bool(downgrades)),
    )


async def remove(cluster: Cluster, given: Given) -> Plan:
    """Remove a stack."""
    stack = await cluster.stacks.get(text(given, "ref"))
    services = [view.service.name for view in await cluster.services.list(stack=stack.id)]
    return Plan(
        effects=(
            f"{stack.name} is deleted, with its services, networks, configs and secrets",
            f"all tasks of {listed(services) or 'no service'} stop",
            "data in volumes stays as it is",
        ),
        command=f"skep stack rm {stack.name}",
        is_dangerous=True,
        act=lambda: cluster.stacks.remove(stack.id),
    )
