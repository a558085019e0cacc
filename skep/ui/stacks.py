"""A stack file on the page: what is wrong with it, and what its deployment would change."""

from __future__ import annotations

import errno
import posixpath
import re
from base64 import b64decode
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
import yaml

from skep import client, stackfile
from skep.client import Cluster
from skep.domain.base import Struct, replace
from skep.domain.checks.service import check_stack
from skep.domain.fencing import with_default_fencing
from skep.domain.releases import with_kept
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.stacks import default_rollback_target
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import FileReference
from skep.errors import Rejected
from skep.explain import diff as differ
from skep.explain.stackerrors import placed
from skep.explain.stacks import downgrade_warning
from skep.explain.storage import anonymous_volume_notes, placement_notes
from skep.explain.text import counted, listed
from skep.stackfile import Reading, ReadStack, StackFileError, StackText
from skep.ui.accounts import compute, parse
from skep.ui.calls import Given, Plan, Problem, Wrong, number, text

FILE = "stack.yml"
VARIABLES = ".env"
# The folder in which the page's files seem to be. Nothing on a node may be meant by it.
FOLDER = "/the-page"
_PLACE = re.compile(rf" ?\(?{re.escape(FILE)}:([0-9]+):([0-9]+)\)?:?")


class ServiceChange(Struct, frozen=True, kw_only=True):
    """A deployment's change of a service: `what` is "new", "changed", "unchanged", "kept" or
    "removed", and `lines` are the settings that differ, with "-" and "+"."""

    name: str
    what: str
    lines: tuple[str, ...] = ()


class Difference(Struct, frozen=True, kw_only=True):
    """The changes that a deployment would make."""

    effects: tuple[str, ...]
    services: tuple[ServiceChange, ...]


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


async def difference(cluster: Cluster, stack: ReadStack, *, is_prune: bool) -> Difference:
    """Compare a stack with what the cluster has. Raises ClientError."""
    name = stack.spec.name
    try:
        views = await cluster.services.list(stack=name)
        networks = {view.network.name for view in await cluster.networks.list(stack=name)}
    except client.NotFound:
        views, networks = (), set()
    present = {view.service.name: view.service.spec for view in views}
    renewed = await _renewed_configs(cluster, stack, present.values()) if present else frozenset()
    specs, notes = await _with_storage(cluster, stack, present)
    services = await compute(_compare_all, stack.spec, renewed, present, specs)
    gone = sorted(present.keys() - {spec.name for spec in stack.spec.services})
    services += [ServiceChange(name=at, what="removed" if is_prune else "kept") for at in gone]
    return Difference(
        effects=(*_effects(stack, services, networks), *notes),
        services=tuple(services),
    )


async def _with_storage(
    cluster: Cluster, stack: ReadStack, present: Mapping[str, ServiceSpec]
) -> tuple[Sequence[ServiceSpec], list[str]]:
    """The stack's services with the default fencing that managers will add, and notes on what the
    deploy means for their data."""
    if not any(spec.task.run.mounts for spec in stack.spec.services):
        return stack.spec.services, []
    nodes = await cluster.nodes.list()
    volumes = [view.volume for view in await cluster.volumes.list(bind_mounts=True)]
    return await compute(_plan_storage, stack.spec, present, nodes, volumes)


def _plan_storage(
    stack: StackSpec,
    present: Mapping[str, ServiceSpec],
    nodes: Sequence[Node],
    volumes: Sequence[Volume],
) -> tuple[Sequence[ServiceSpec], list[str]]:
    kept = stack.replicas_kept
    scaled = (with_kept(new, present.get(new.name, new), kept) for new in stack.services)
    specs = [with_default_fencing(spec, nodes) for spec in scaled]
    return specs, [
        *placement_notes(specs, specs, volumes, nodes),
        *anonymous_volume_notes(specs, ()),
    ]


def _effects(
    stack: ReadStack, services: Iterable[ServiceChange], networks: set[str]
) -> Iterator[str]:
    by_what: dict[str, list[str]] = {}
    for each in services:
        by_what.setdefault(each.what, []).append(each.name)
    for what, sentence in (
        ("new", "{} will be created"),
        ("changed", "{} will be updated: tasks are replaced where their settings change"),
        ("removed", "{} will be removed, with all tasks"),
        ("kept", "{} would no longer be in the file, but goes on running"),
    ):
        if found := by_what.get(what):
            yield sentence.format(", ".join(found))
    for network in stack.spec.networks:
        if network.name not in networks:
            yield f"network {network.name} will be created"
    if stack.secrets:
        yield f"{counted(len(stack.secrets), 'secret')} will be replaced if the content is new"
    if not by_what.keys() - {"unchanged"}:
        yield "no service will change"


async def _renewed_configs(
    cluster: Cluster, stack: ReadStack, present: Iterable[ServiceSpec]
) -> frozenset[str]:
    """The stack's own configs whose content is another than that of the present ones."""
    used = {use.name for spec in present for use in spec.task.run.configs}
    families = {
        view.config.family or view.config.name: view.config.name
        for view in await cluster.configs.list(stack=stack.spec.name)
        if view.config.name in used
    }
    found = set()
    for config in stack.configs:
        if config.name in families:
            before = await cluster.configs.get(families[config.name])
            if before.config.spec.data != config.data:
                found.add(config.name)
    return frozenset(found)


def _compare_all(
    stack: StackSpec,
    renewed: frozenset[str],
    present: Mapping[str, ServiceSpec],
    specs: Sequence[ServiceSpec],
) -> list[ServiceChange]:
    return [_compare(stack, renewed, present.get(spec.name), spec) for spec in specs]


def _compare(
    stack: StackSpec, renewed: frozenset[str], old: ServiceSpec | None, new: ServiceSpec
) -> ServiceChange:
    if old is None:
        return ServiceChange(name=new.name, what="new")
    lines = differ.lines(differ.changes(old, _completed(stack, renewed, old, new)))
    found = tuple(lines)
    return ServiceChange(name=new.name, what="changed" if found else "unchanged", lines=found)


def _completed(
    stack: StackSpec, renewed: frozenset[str], old: ServiceSpec, new: ServiceSpec
) -> ServiceSpec:
    """The new spec with what managers will add to it, as far as that is known."""
    run, before = new.task.run, old.task.run
    run = replace(
        run,
        image_digest=run.image_digest or (before.image_digest if run.image == before.image else ""),
        configs=tuple(_known(use, before.configs, renewed) for use in run.configs),
        secrets=tuple(_known(use, before.secrets, frozenset()) for use in run.secrets),
    )
    new = replace(new, task=replace(new.task, run=run))
    return with_kept(new, old, stack.replicas_kept)


def _known(
    use: FileReference, before: Iterable[FileReference], renewed: frozenset[str]
) -> FileReference:
    """A reference by the name and id that its config or secret has already."""
    if use.name in renewed:
        return replace(use, name=f"{use.name}, with new content")
    target = use.target or use.name
    same = (
        at for at in before if (at.target or at.name) == target and at.name.startswith(use.name)
    )
    found = next(same, None)
    return use if found is None else replace(use, name=found.name, id=found.id, target=found.target)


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
    found = await difference(cluster, stack, is_prune=is_prune)

    async def act() -> None:
        try:
            await cluster.stacks.deploy(
                stack.spec, configs=stack.configs, secrets=stack.secrets, is_prune=is_prune
            )
        except (client.InvalidArgument, client.AlreadyExists) as error:
            raise refused(str(error), stack) from None

    prune = " --prune" if is_prune else ""
    return Plan(
        effects=found.effects,
        command=f"skep stack deploy{prune} -c {FILE} {stack.spec.name}",
        is_dangerous=any(each.what == "removed" for each in found.services),
        details={"stack": stack.spec.name, "services": found.services, "warnings": warnings},
        act=act,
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
    present = {view.service.name: view.service.spec for view in await cluster.services.list()}
    own = {each.name for each in stack.spec.services}
    services = await compute(_return_all, spec, present)
    gone = sorted((own & present.keys()) - {each.name for each in spec.services})
    services += [ServiceChange(name=at, what="removed") for at in gone]
    networks = {view.network.name for view in await cluster.networks.list()}
    downgrades = await cluster.stacks.list_downgrades(stack.id, revision)
    return Plan(
        effects=(
            *([downgrade_warning(downgrades)] if downgrades else []),
            f"{stack.name} will be as revision {revision} was; data in volumes stays as it is",
            *_effects(ReadStack(spec, {}), services, networks),
            *(line for each in services if each.lines for line in (f"{each.name}:", *each.lines)),
        ),
        command=f"skep stack rollback {stack.name} --to {revision}",
        is_dangerous=bool(gone or downgrades),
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


def _return_all(stack: StackSpec, present: Mapping[str, ServiceSpec]) -> list[ServiceChange]:
    return [_return(stack, present.get(spec.name), spec) for spec in stack.services]


def _return(stack: StackSpec, old: ServiceSpec | None, new: ServiceSpec) -> ServiceChange:
    """The change that brings a service's earlier spec back."""
    if old is None:
        return ServiceChange(name=new.name, what="new")
    found = with_kept(new, old, stack.replicas_kept)
    lines = tuple(differ.lines(differ.changes(old, found)))
    return ServiceChange(name=new.name, what="changed" if lines else "unchanged", lines=lines)
