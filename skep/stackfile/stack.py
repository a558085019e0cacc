"""Convert whole stack files to a `StackSpec`."""

from __future__ import annotations

import dataclasses
import errno
import functools
import posixpath
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

from skep.domain.base import replace
from skep.domain.checks.service import collide, overlap
from skep.domain.options import values
from skep.domain.releases import step_jobs, with_steps
from skep.domain.spec.preview import allowance_problem
from skep.domain.spec.service import DOCKER, PROCESS, Port, Protocol, RunSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, MountKind, SecretSpec
from skep.stackfile import keys, nodes
from skep.stackfile.build import ImageBuild
from skep.stackfile.errors import Mark, Problems, error_at
from skep.stackfile.files import Origin, read_configs, read_secrets, specs_of
from skep.stackfile.links import Links
from skep.stackfile.merge import merged, settled
from skep.stackfile.networks import read_networks
from skep.stackfile.order import Order, completed, read_order, warn_of_unchecked
from skep.stackfile.reader import Place
from skep.stackfile.service import (
    Parts,
    ReadService,
    image_without_engine,
    read_service,
    with_engine,
)
from skep.stackfile.source import Source
from skep.stackfile.variables import (
    ALL_PROFILES,
    NAME_VARIABLE,
    PROFILES_VARIABLE,
    Variables,
    name_in,
)
from skep.stackfile.volumes import read_volumes
from skep.stackfile.writer import tree_values

# Each file may have the maximum size.
FILE_LIMIT = 32


class StackText(NamedTuple):
    """One file; `file` is its name in messages."""

    file: str
    text: str


def _quiet(text: str) -> None:
    """Ignore warnings."""


def _no_file(path: str) -> bytes:
    """Refuse to read other files."""
    raise FileNotFoundError(errno.ENOENT, "files beside the stack file can't be read here", path)


@dataclass(frozen=True)
class Reading:
    """How files are read.

    `name` is the stack's; if it is empty, the files' own `name:` counts, and then `fallback_name`.
    `environ` has the variables for `${...}`. `folder` is the absolute folder for relative paths; ""
    leaves them as they are. `warn` gets warnings. `open` returns the content of a file by its
    absolute path, `mode` its type and permissions, as in stat(2); both may raise OSError. If the
    file names no engine, services with an image are containers, which are refused unless the
    cluster `has_containers`, and `default_engine` runs the others. Unless files are read
    `for_deploy`, errors that only prevent a deployment are listed in the result instead of raised.
    Where images `can_build`, those of services with `build` get their digests later.
    """

    environ: Mapping[str, str]
    name: str = ""
    fallback_name: str = ""
    folder: str = ""
    warn: Callable[[str], None] = _quiet
    open: Callable[[str], bytes] = _no_file
    mode: Callable[[str], int] = lambda _: 0
    default_engine: str = PROCESS
    has_containers: bool = True
    for_deploy: bool = True
    can_build: bool = False


class ReadStack(NamedTuple):
    """A stack, and the positions of its parts in the files.

    `configs` and `secrets` are those with content in the stack's files; they must be created before
    the stack is deployed. `places` has file:line:column by keys such as ("service", full name),
    also for networks, volumes that aren't external, configs and secrets. `origins` has the source
    of each config's and secret's content, by the same keys. `is_named` is False if the stack has
    only its fallback name.

    A stack with `deploy_errors` can be shown, but not deployed. `undefined` lists what services
    refer to and the files don't define, such as ("network", full name). `builds` are the images to
    build first.
    """

    spec: StackSpec
    places: Mapping[tuple[str, str], str]
    configs: tuple[ConfigSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()
    origins: Mapping[tuple[str, str], Origin] = MappingProxyType({})
    is_named: bool = True
    deploy_errors: tuple[str, ...] = ()
    undefined: frozenset[tuple[str, str]] = frozenset()
    builds: tuple[ImageBuild, ...] = ()


def raw_values(files: Sequence[StackText], reading: Reading) -> dict[str, Any]:
    """Merge the files to plain values without replacing variables. Raises StackFileError if they
    can't be merged; keys and values are not checked."""
    problems = Problems()
    source = Source(
        reading.folder, reading.environ, reading.warn, problems, reading.open, reading.mode
    )
    variables = Variables(reading.environ, reading.warn, is_raw=True)
    node = _whole_tree(files, _trees(files), source, variables)
    problems.check([file.file for file in files])
    found = {key.text: tree_values(at.node) for key, at in Place(node, "", source).entries()}
    name = reading.name or found.pop("name", None) or reading.fallback_name
    return {"name": name, **found} if name else found


def _trees(files: Sequence[StackText]) -> list[nodes.Node]:
    assert files, "a stack needs a file"
    if len(files) > FILE_LIMIT:
        mark = Mark(1, 1, files[FILE_LIMIT].file)
        raise error_at(mark, f"more than {FILE_LIMIT} files for one stack; merge some")
    return [nodes.compose(file.text, file.file) for file in files]


def _whole_tree(
    files: Sequence[StackText],
    trees: Sequence[nodes.Node],
    source: Source,
    variables: Variables,
) -> nodes.Node:
    """The files' trees with all that they name, merged."""
    links = Links(source, posixpath.dirname(files[0].file))
    first, *others = [links.resolved(tree, variables) for tree in trees]
    found = settled(first)
    for tree in others:
        found = merged(found, tree, source.problems)
    return found


def name_of(files: Sequence[StackText], reading: Reading) -> str:
    """The name that the stack in these files has; "" if it has none. Raises StackFileError."""
    return reading.name or name_in(_trees(files), reading.environ) or reading.fallback_name


def read(files: Sequence[StackText], reading: Reading) -> ReadStack:
    """Read a stack from its files, of which later ones override earlier ones. Raises only
    StackFileError. All checks run, even if the stack is only shown."""
    problems = Problems()
    trees = _trees(files)
    given_name = reading.name or name_in(trees, reading.environ)
    name = given_name or reading.fallback_name
    environ = {**reading.environ, **({NAME_VARIABLE: name} if name else {})}
    source = Source(reading.folder, environ, reading.warn, problems, reading.open, reading.mode)
    source = dataclasses.replace(source, can_build=reading.can_build)
    node = _whole_tree(files, trees, source, Variables(environ, reading.warn))
    found = problems.attempt(
        lambda: _read(with_engine(Place(node, "", source, reading.default_engine)), reading), None
    )
    names = [file.file for file in files]
    deploy_errors: tuple[str, ...] = ()
    if reading.for_deploy:
        problems.check(names)
    else:
        deploy_errors = problems.check_readable(names)
    assert found is not None
    return found._replace(is_named=bool(given_name), deploy_errors=deploy_errors)


def _read(top: Place, reading: Reading) -> ReadStack:
    fields = top.fields(keys.TOP)
    stack_name = reading.name or fields.read("name", Place.text, reading.fallback_name)
    named_at = fields["name"] if not reading.name and "name" in fields else top
    if not stack_name:
        raise top.error("the stack has no name; give one, or write 'name:' in the file")
    if error := values.name_problem("stack", stack_name):
        top.source.problems.add(named_at.error(error))
        # Each service's name would be invalid as well; one error is enough.
        stack_name = "stack"
    if "services" not in fields or not fields["services"].entries():
        raise top.error("the stack has no services; add at least one under 'services:'")
    wanted: list[tuple[nodes.Scalar, Place]] = []
    left_out: dict[str, tuple[str, ...]] = {}
    none: tuple[str, ...] = ()
    for key, place in fields["services"].entries():
        profiles = place.attempt(functools.partial(_missing_profiles, key.mark), none)
        if profiles:
            left_out[key.text] = profiles
        else:
            wanted.append((key, place))
    order = read_order({key.text: place for key, place in wanted}, left_out, f"{stack_name}_")
    parts = Parts(
        stack_name,
        read_networks(fields.get("networks"), stack_name),
        read_volumes(fields.get("volumes"), stack_name),
        read_configs(fields.get("configs"), stack_name),
        read_secrets(fields.get("secrets"), stack_name),
        completed(spec for spec, _ in order),
    )
    services: list[ReadService] = []
    images: list[Place] = []
    places: dict[tuple[str, str], str] = {}
    for key, place in wanted:
        if "x-engine" not in fields and (image := image_without_engine(place)):
            images.append(image)
            place = dataclasses.replace(place, engine=DOCKER)
        found = place.attempt(functools.partial(_service, key, parts), None)
        if found:
            services.append(found)
            places["service", found.spec.name] = place.where(key.mark)
    if images and not reading.has_containers:
        # All of them have the same problem; one error is enough.
        images[0].refuse_deploy(
            "an image needs a container engine, and no node has one; install Docker on a node and "
            "run 'skep node setup-docker' there (a local cluster needs 'skep up --engine docker'), "
            "or write 'x-engine: process' to run the command on the node itself, without the image"
        )
    _check_clashes(services)
    _check_steps(services, {f"{stack_name}_{key.text}": place for key, place in wanted})
    warn_of_unchecked(order, [service.spec for service in services])
    stack = _whole(services, places, parts, order)
    allowances = fields.read("x-previews", _read_allowances, none)
    omitted = tuple(sorted(f"{stack_name}_{key}" for key in left_out))
    return stack._replace(spec=replace(stack.spec, preview_allow=allowances, omitted=omitted))


def _read_allowances(place: Place) -> tuple[str, ...]:
    """Read `x-previews`: what the stack's previews may use outside themselves."""

    def read_item(item: Place) -> str:
        if problem := allowance_problem(item.text()):
            raise item.error(problem)
        return item.text()

    allow = place.fields(keys.PREVIEWS).get("allow")
    return () if allow is None else tuple(map(read_item, allow.items()))


def _whole(
    services: list[ReadService], places: dict[tuple[str, str], str], parts: Parts, order: Order
) -> ReadStack:
    """Create the stack of these services, with the networks, configs and secrets that they need."""
    specs = tuple(service.spec for service in services)
    runs = [spec.task.run for spec in specs]
    networks_used = {at.network for spec in specs for at in spec.task.networks}
    networks = parts.networks.made(networks_used)
    parts.volumes.warn_of_unused(mount.source for run in runs for mount in run.mounts)
    configs = parts.configs.used({use.name for run in runs for use in run.configs})
    builds = tuple(service.build for service in services if service.build)
    for_builds = {name for build in builds for name in build.secrets}
    secrets = parts.secrets.used({use.name for run in runs for use in run.secrets}, for_builds)
    files = {("config", at.name): at for at in configs} | {
        ("secret", at.name): at for at in secrets
    }
    stack = StackSpec(
        name=parts.stack_name,
        services=specs,
        networks=networks,
        replicas_kept=tuple(at.spec.name for at in services if not at.is_scaled),
        dependencies=tuple(spec for spec, _ in order),
    )
    return ReadStack(
        with_steps(stack),
        places
        | parts.networks.places()
        | parts.volumes.places()
        | {key: at.place.where() for key, at in files.items()},
        specs_of(ConfigSpec, configs),
        specs_of(SecretSpec, secrets),
        {key: at.origin for key, at in files.items() if at.origin},
        undefined=_undefined(runs, networks_used, parts),
        builds=builds,
    )


def _check_steps(services: Iterable[ReadService], places: Mapping[str, Place]) -> None:
    """Refuse steps whose jobs can't have their names."""
    names = {service.spec.name for service in services}
    for service in services:
        for job in step_jobs(service.spec):
            words = f"a step of its 'pre_start' runs as the job '{job.name}'"
            if job.name in names:
                places[service.spec.name].refuse_deploy(
                    f"{words}, and there is a service of that name; rename that"
                )
            elif len(job.name) > values.NAME_LIMIT:
                places[service.spec.name].refuse_deploy(
                    f"{words}, which has {len(job.name)} characters, and the limit is "
                    f"{values.NAME_LIMIT}; shorten the stack's name or the service's"
                )


def _undefined(
    runs: Iterable[RunSpec], networks: Set[str], parts: Parts
) -> frozenset[tuple[str, str]]:
    """References of services to objects that the files don't define, by kind and full name."""
    volumes, configs, secrets = set(), set(), set()
    for run in runs:
        volumes |= {at.source for at in run.mounts if at.kind is MountKind.VOLUME and at.source}
        configs |= {use.name for use in run.configs}
        secrets |= {use.name for use in run.secrets}
    defined = parts.networks.by_key.values()
    found = {("network", name) for name in networks - {at.spec.name for at in defined}}
    for kind, names, of in (
        ("volume", volumes, parts.volumes),
        ("config", configs, parts.configs),
        ("secret", secrets, parts.secrets),
    ):
        found |= {(kind, name) for name in names - {at.name for at in of.by_key.values()}}
    return frozenset(found)


def _service(key: nodes.Scalar, parts: Parts, place: Place) -> ReadService:
    full_name = f"{parts.stack_name}_{key.text}"
    if error := values.name_problem("service", key.text):
        place.refuse_deploy(error, key.mark)
    elif len(full_name) > values.NAME_LIMIT:
        place.refuse_deploy(
            f"service name '{full_name}' has {len(full_name)} characters, and the limit is "
            f"{values.NAME_LIMIT}; shorten the stack's or the service's",
            key.mark,
        )
    if place.is_null:
        raise place.error(f"service '{key.text}' is empty; add 'command'", key.mark)
    return read_service(place, full_name, parts)


def _check_clashes(services: list[ReadService]) -> None:
    """Refuse a port that is published twice."""
    taken: dict[tuple[int, Protocol], list[tuple[ReadService, Port, Place]]] = {}
    for service in services:
        for port, place in service.ports:
            if port.published is None:
                continue
            before = taken.setdefault((port.published, port.protocol), [])
            for owner, other, first_place in before:
                if (overlap if owner is service else collide)(port, other):
                    place.refuse_deploy(
                        f"port {port.published} is already published at {first_place.where()}; "
                        "publish one of them elsewhere"
                    )
                    break
            else:
                before.append((service, port, place))


def _missing_profiles(mark: Mark, place: Place) -> tuple[str, ...]:
    """The profiles of a service if none of them is active, so that the stack doesn't have it;
    `mark` is where its name stands."""
    if place.is_scalar or place.is_list:
        return ()
    profiles = next((at for key, at in place.entries() if key.text == "profiles"), None)
    if profiles is None or profiles.is_null:
        return ()
    wanted = {word.strip() for word in place.source.environ.get(PROFILES_VARIABLE, "").split(",")}
    names = profiles.texts()
    if not names or ALL_PROFILES in wanted or wanted.intersection(names):
        return ()
    place.source.warn(
        f"{place.where(mark)}: left out, since none of its profiles is in {PROFILES_VARIABLE}: "
        f"{', '.join(names)}"
    )
    return names
