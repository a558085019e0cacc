"""Converts a set of stack files to a `StackSpec`."""

from __future__ import annotations

import errno
import functools
import posixpath
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from skep import portability
from skep.domain.base import Record, replace
from skep.domain.checks.groups import find_count_problems, find_problems
from skep.domain.checks.service import ports_collide, ports_overlap
from skep.domain.groups import owners_of
from skep.domain.members import SLOT
from skep.domain.options import values
from skep.domain.releases import step_jobs, with_steps
from skep.domain.spec.preview import allowance_problem
from skep.domain.spec.service import (
    DOCKER,
    MAX_WATCH_NS,
    PROCESS,
    Port,
    Protocol,
    RunSpec,
    StackSpec,
)
from skep.domain.spec.storage import ConfigSpec, MountKind, SecretSpec
from skep.stackfile import jobs, keys, nodes
from skep.stackfile.affinity import check_rules
from skep.stackfile.budgets import check_groups
from skep.stackfile.build import ImageBuild
from skep.stackfile.commands import RunCommand, reject_command, run_commands
from skep.stackfile.errors import ErrorCollector, Mark, StackFileError, error_at
from skep.stackfile.files import Origin, ParsedFile, read_configs, read_secrets, specs_of
from skep.stackfile.links import WHOLE_FILE, IncludeResolver, parse_documents
from skep.stackfile.members import split_volumes
from skep.stackfile.merge import merge_all
from skep.stackfile.mounts import (
    ProjectPaths,
    Scanner,
    inherit_mounts,
    list_project_sources,
    list_volume_names,
    read_volumes,
    scan_nothing,
)
from skep.stackfile.namespaces import inherit_counts, read_namespaces, share_ipc
from skep.stackfile.networks import read_networks
from skep.stackfile.order import Order, awaited_jobs, read_dependencies, warn_missing_healthchecks
from skep.stackfile.peers import connect_peers
from skep.stackfile.reader import Cursor
from skep.stackfile.remainder import find_valid_part
from skep.stackfile.secret_warnings import list_warnings
from skep.stackfile.service import (
    ParsedService,
    StackContext,
    error_for_field,
    image_without_engine,
    read_service,
    with_engine,
)
from skep.stackfile.shared_images import link_images
from skep.stackfile.sops import Decryptor
from skep.stackfile.source import Source
from skep.stackfile.variables import (
    ALL_PROFILES,
    NAME_VARIABLE,
    PROFILES_VARIABLE,
    Variables,
    find_stack_name,
)
from skep.stackfile.warnings import StackWarning, Warn
from skep.stackfile.writer import tree_values

# The number of files is limited because each one can have the maximum size.
FILE_LIMIT = 32


class StackText(Record, frozen=True):
    """The content of one stack file. `file` is its name in messages."""

    file: str
    text: str


def _quiet(warning: StackWarning) -> None:
    """Ignore warnings."""


def _no_file(path: str) -> bytes:
    """Raise FileNotFoundError. By default, a stack file cannot read other files."""
    raise FileNotFoundError(errno.ENOENT, "local files cannot be read in this context", path)


class ReadOptions(Record, frozen=True):
    """Options for reading stack files."""

    environ: Mapping[str, str]
    """Variables for `${...}` interpolation."""
    name: str = ""
    """The stack name. Defaults to `name:` in the files, and then to `fallback_name`."""
    fallback_name: str = ""
    directory: str = ""
    """The absolute base directory for relative paths, or "" if there is none."""
    checkout: str = ""
    """An ancestor of `directory` from which mounted paths are shipped too, such as `../common`."""
    warn: Warn = _quiet
    """Receives warnings."""
    open: Callable[[str], bytes] = _no_file
    """Returns the content of a file, given its absolute path. May raise OSError."""
    is_executable: Callable[[str], bool] = lambda _: False
    """Returns whether a file that `open` has read is executable."""
    decrypt: Decryptor = msgspec.field(default_factory=Decryptor)
    """Decrypts sops files. It must be the instance that `read_variables` used for `environ`."""
    scan: Scanner = scan_nothing
    """Inspects and packs a path that is mounted from the project directory."""
    run_command: RunCommand = reject_command
    """Runs the `x-command` of a secret. Only deploys of the user's own files may allow this."""
    select: Callable[[ParsedStack], ParsedStack] = lambda stack: stack
    """Returns the part of the stack that will be deployed. Other secrets' commands do not run."""
    default_engine: str = PROCESS
    """The engine for services that specify neither an engine nor an image."""
    has_containers: bool = True
    """Whether the cluster can run containers. If not, an image without an engine is rejected."""
    for_deploy: bool = True
    """If False, deploy-only errors are returned in the result instead of being raised."""
    can_build: bool = False
    """Whether the caller builds the images of services with `build`, and adds their digests."""


class ParsedStack(NamedTuple):
    """A parsed stack, with the locations of its objects in the files."""

    spec: StackSpec
    locations: Mapping[tuple[str, str], str]
    """The file:line:column of each object, by a key such as ("service", full name).

    Covers services, networks, non-external volumes, configs and secrets.
    """
    configs: tuple[ConfigSpec, ...] = ()
    """Configs with content in the stack's files, to create before deploying."""
    secrets: tuple[SecretSpec, ...] = ()
    """Secrets with content in the stack's files, to create before deploying."""
    origins: Mapping[tuple[str, str], Origin] = MappingProxyType({})
    """The content source of each config and secret, keyed like `locations`."""
    is_named: bool = True
    """False if the stack only has its fallback name."""
    deploy_errors: tuple[str, ...] = ()
    """Errors that prevent deployment but still allow the stack to be displayed."""
    undefined: frozenset[tuple[str, str]] = frozenset()
    """Objects that services use but the files do not define, such as ("network", full name)."""
    builds: tuple[ImageBuild, ...] = ()
    """The images to build before deploying."""
    commands: Mapping[str, ParsedFile] = MappingProxyType({})
    """The secrets that have an `x-command`, by key. Empty once the files have been read."""
    unread_files: tuple[str, ...] = ()
    """See `Decryptor.unread_files`."""


def raw_values(files: Sequence[StackText], options: ReadOptions) -> dict[str, Any]:
    """Merge the files into plain values, without interpolating or validating them.

    Raises:
        StackFileError: The files cannot be parsed or merged.
    """
    problems = ErrorCollector()
    source = _make_source(options, options.environ, problems)
    variables = Variables(options.environ, options.decrypt, raw=True)
    node = _merge_files(files, _trees(files), source, variables)
    problems.check([file.file for file in files])
    sections = {
        key.text: tree_values(child.node) for key, child in Cursor(node, "", source).entries()
    }
    name = options.name or sections.pop("name", None) or options.fallback_name
    return {"name": name, **sections} if name else sections


def merged_values(files: Sequence[StackText], options: ReadOptions) -> dict[str, Any]:
    """Merge and interpolate files that `read` has accepted, and return them as plain values."""
    return dict(tree_values(_merge_unvalidated(files, options).node))


def list_profiles(files: Sequence[StackText], options: ReadOptions) -> dict[str, tuple[str, ...]]:
    """Return the profiles of each service and job, without validating their other keys.

    Raises:
        StackFileError: The files cannot be parsed or merged.
    """
    values = tree_values(_merge_unvalidated(files, options).node)
    result = {}
    for key in ("services", "jobs"):
        section = values.get(key) if isinstance(values, dict) else None
        for name, service in section.items() if isinstance(section, dict) else ():
            profiles = service.get("profiles") if isinstance(service, dict) else None
            result[name] = tuple(map(str, profiles)) if isinstance(profiles, list) else ()
    return result


def list_named_volumes(
    files: Sequence[StackText], options: ReadOptions, services: Collection[str]
) -> set[tuple[str, str]]:
    """Return the volumes that some services mount, except for anonymous and external volumes.

    Each is a pair of full names: the service's and the volume's. The services' other keys are not
    validated, so the variables and files that only a deploy needs may be missing.

    Raises:
        StackFileError: The files cannot be merged, or a volume or a mount is invalid.
    """
    top, name = _merge_unvalidated(files, options), name_of(files, options)
    fields = top.fields(keys.TOP)
    volumes = read_volumes(fields.get("volumes"), name)
    result = set()
    for key, service in jobs.list_workloads(fields):
        entries = {word.text: item for word, item in service.entries() if not item.is_null}
        if key.text not in services or "volumes" not in entries:
            continue
        names = list_volume_names(entries["volumes"], volumes)
        names -= set(volumes.select_external(names))
        if "x-members" in entries:
            names |= {f"{volume}-{SLOT}" for volume in names}
        result |= {(f"{name}_{key.text}", volume) for volume in names}
    top.source.problems.check_displayable([file.file for file in files])
    return result


class Outline(Record, frozen=True):
    """What an override file must know about the files before it."""

    jobs: frozenset[str]
    """The keys in the `jobs` section."""
    volumes: frozenset[str]
    """The keys in the top-level `volumes` section."""
    project_sources: frozenset[str]
    """The absolute paths in the project directory that services of any profile mount."""


def read_outline(files: Sequence[StackText], options: ReadOptions) -> Outline:
    """Return the outline of a project. Raises StackFileError if the files cannot be merged."""
    fields = _merge_unvalidated(files, options).fields(keys.TOP)
    volumes, sources = read_volumes(fields.get("volumes"), name_of(files, options)), set[str]()
    for _, service in jobs.list_workloads(fields):
        for word, item in service.entries():
            if word.text == "volumes" and not item.is_null:
                sources |= list_project_sources(item, volumes)
    entries = fields["jobs"].entries() if "jobs" in fields else ()
    names = frozenset(key.text for key, _ in entries)
    return Outline(names, frozenset(volumes.by_key), frozenset(sources))


def _merge_unvalidated(files: Sequence[StackText], options: ReadOptions) -> Cursor:
    environ = {**options.environ, NAME_VARIABLE: name_of(files, options)}
    source = _make_source(options, environ, ErrorCollector())
    variables = Variables(environ, options.decrypt)
    return Cursor(_merge_files(files, _trees(files), source, variables), "", source, DOCKER)


def _make_source(
    options: ReadOptions, environ: Mapping[str, str], problems: ErrorCollector
) -> Source:
    return Source(
        options.directory, environ, options.warn, problems, options.open, decryptor=options.decrypt
    )


def _trees(files: Sequence[StackText], warn: Warn = _quiet) -> list[nodes.Node]:
    assert files, "at least one stack file is required"
    if len(files) > FILE_LIMIT:
        mark = Mark(1, 1, files[FILE_LIMIT].file)
        raise error_at(
            mark, f"too many files: a stack can have at most {FILE_LIMIT}; combine some of them"
        )
    problems, trees = ErrorCollector(), list[nodes.Node]()
    for file in files:
        compose = functools.partial(parse_documents, file.text, file.file, warn)
        trees += problems.attempt(compose, [])
    problems.check([file.file for file in files])
    return trees


def _merge_files(
    files: Sequence[StackText],
    trees: Sequence[nodes.Node],
    source: Source,
    variables: Variables,
) -> nodes.Node:
    """Resolve each file's includes and extends, and merge the results."""
    links = IncludeResolver(source, posixpath.dirname(portability.to_posix_path(files[0].file)))
    resolved = [links.resolve(tree, variables) for tree in trees]
    if WHOLE_FILE in source.incomplete:
        # Whatever the missing files define would be reported as missing too.
        source.problems.check([file.file for file in files])
    return merge_all(resolved, source.problems)


def name_of(files: Sequence[StackText], options: ReadOptions) -> str:
    """Return the stack's name, or "" if it has none. Raise StackFileError on invalid YAML."""
    return options.name or find_stack_name(_trees(files), options.environ) or options.fallback_name


def read(files: Sequence[StackText], options: ReadOptions) -> ParsedStack:
    """Read a stack from its files. Later files override earlier ones.

    All validation runs even if the stack is only displayed.

    Raises:
        StackFileError: A file is invalid. No other exception is raised.
    """
    problems = ErrorCollector()
    trees = _trees(files, options.warn)
    explicit_name = options.name or find_stack_name(trees, options.environ)
    name = explicit_name or options.fallback_name
    environ = {**options.environ, **({NAME_VARIABLE: name} if name else {})}
    source = _make_source(options, environ, problems)
    source = replace(source, can_build=options.can_build, is_executable=options.is_executable)
    variables, used = Variables(environ, options.decrypt), None
    try:
        node = _merge_files(files, trees, source, variables)
        used = _list_used(Cursor(node, "", source))
    finally:
        for warning in variables.list_unset(used):
            options.warn(warning)
    stack = problems.attempt(
        lambda: _read(with_engine(Cursor(node, "", source, options.default_engine)), options), None
    )
    names = [file.file for file in files]
    deploy_errors: tuple[str, ...] = ()
    if options.for_deploy:
        problems.check(names, stack if stack and stack.spec.services else None)
    else:
        deploy_errors = problems.check_displayable(names)
    assert stack is not None
    if stack.commands and options.for_deploy:
        stack = run_commands(stack, options.select(stack), options.run_command)
    for warning in list_warnings(stack):
        options.warn(warning)
    stack = stack._replace(commands={}, unread_files=tuple(options.decrypt.unread_files))
    return stack._replace(is_named=bool(explicit_name), deploy_errors=deploy_errors)


def _list_used(top: Cursor) -> list[nodes.Node] | None:
    """Return the sections and enabled services of a tree, or None if its structure is invalid."""
    used = []
    try:
        for key, section in top.entries():
            if key.text in ("services", "jobs") and not section.is_null:
                for _, service in section.entries():
                    profiles = _find_profiles(service)
                    is_disabled = profiles is not None and not _is_active(profiles)
                    used.append(profiles.node if profiles and is_disabled else service.node)
            else:
                used.append(section.node)
    except StackFileError:
        return None
    return used


def _read(top: Cursor, options: ReadOptions) -> ParsedStack:
    fields = top.fields(keys.TOP)
    stack_name = options.name or fields.read("name", Cursor.text, options.fallback_name)
    name_cursor = fields["name"] if not options.name and "name" in fields else top
    if not stack_name:
        raise top.error("the stack has no name; specify one, or add 'name:' to the file")
    if error := values.name_problem("stack", stack_name):
        top.source.problems.add(name_cursor.error(error))
        # Use a valid placeholder, or every service name would be invalid too.
        stack_name = "stack"
    if not (workloads := jobs.list_workloads(fields)):
        raise top.error("the stack has no services; add at least one under 'services:'")
    enabled, disabled = _split_by_profile(workloads)
    cursors = {key.text: cursor for key, cursor in enabled}
    namespaces = read_namespaces(cursors, disabled, f"{stack_name}_")
    order = read_dependencies(cursors, disabled, f"{stack_name}_", namespaces)
    context = StackContext(
        stack_name,
        read_networks(fields.get("networks"), stack_name),
        read_volumes(fields.get("volumes"), stack_name),
        read_configs(fields.get("configs"), stack_name),
        read_secrets(fields.get("secrets"), stack_name),
        ProjectPaths(options.checkout),
        awaited_jobs(spec for spec, _ in order),
        namespaces,
    )
    services: list[ParsedService] = []
    images: list[Cursor] = []
    locations: dict[tuple[str, str], str] = {}
    for key, cursor in enabled:
        if "x-engine" not in fields and (image := image_without_engine(cursor)):
            images.append(image)
            cursor = replace(cursor, engine=DOCKER)
        parsed = cursor.attempt(functools.partial(_service, key, context), None)
        if parsed:
            services.append(parsed)
            locations["service", parsed.spec.name] = cursor.location(key.mark)
    if images and not options.has_containers:
        # Every image has the same problem, so report it only once.
        images[0].add_deploy_error(
            "this image requires a container engine, but no node has one; install Docker on a "
            "node and run 'skep node setup' there (for a local cluster, use 'skep local up "
            "--engine docker'), or set 'x-engine: process' to ignore the image and run the "
            "command directly on the node"
        )
    peers, order = connect_peers((item.spec for item in services), cursors, context.networks, order)
    services = [item._replace(spec=spec) for item, spec in zip(services, peers, strict=True)]
    _check_port_conflicts(services)
    cursors = {f"{stack_name}_{key.text}": cursor for key, cursor in enabled}
    services, context = _complete_mounts(link_images(services, cursors), cursors, context)
    services = _pair_members(services, cursors, order)
    _check_services(services, cursors)
    specs = [service.spec for service in services]
    check_rules(specs, cursors, (spec for spec, _ in order), disabled, stack_name)
    jobs.check_dependents(order, {item.spec.name for item in services if item.spec.schedule})
    warn_missing_healthchecks(order, specs)
    stack = _build_stack(services, locations, context, order)
    allowances = fields.read("x-previews", _read_allowances, tuple[str, ...]())
    watch_ns = fields.read("x-release-watch", _read_watch, None)
    omitted = tuple(sorted(f"{stack_name}_{key}" for key in disabled))
    created = tuple(sorted(top.source.created_paths))
    spec = replace(
        stack.spec,
        preview_allow=allowances,
        watch_ns=watch_ns,
        omitted=omitted,
        created_paths=created,
    )
    runs = (service.spec.task.run for service in services if options.for_deploy)
    stack = stack._replace(spec=replace(spec, local_paths=context.paths.scan(runs, options.scan)))
    if options.for_deploy and top.source.problems.count:
        return find_valid_part(stack, cursors, context, top.source.problems)
    return stack


def _split_by_profile(
    workloads: Iterable[tuple[nodes.Scalar, Cursor]],
) -> tuple[list[tuple[nodes.Scalar, Cursor]], dict[str, tuple[str, ...]]]:
    """Return the enabled services, and the profiles of each disabled one."""
    enabled: list[tuple[nodes.Scalar, Cursor]] = []
    disabled: dict[str, tuple[str, ...]] = {}
    empty: tuple[str, ...] = ()
    for key, cursor in workloads:
        profiles = cursor.attempt(functools.partial(_inactive_profiles, key.mark), empty)
        if profiles:
            disabled[key.text] = profiles
        else:
            enabled.append((key, cursor))
    return enabled, disabled


def _complete_mounts(
    services: list[ParsedService], cursors: Mapping[str, Cursor], context: StackContext
) -> tuple[list[ParsedService], StackContext]:
    """Apply `volumes_from` and the volume names of members, which depend on other services."""
    specs = {item.spec.name: item.spec for item in services}
    specs = inherit_mounts(specs, cursors, f"{context.stack_name}_")
    specs, volumes = split_volumes(specs, cursors, context.volumes)
    services = [item._replace(spec=specs[item.spec.name]) for item in services]
    return services, context._replace(volumes=volumes)


def _pair_members(
    services: list[ParsedService], cursors: Mapping[str, Cursor], order: Order
) -> list[ParsedService]:
    """Complete the specs of services that share namespaces, and validate their groups."""
    explicit = {item.spec.name for item in services if item.has_explicit_replicas}
    by_name, explicit = inherit_counts([*share_ipc([item.spec for item in services])], explicit)
    specs, dependencies = list(by_name.values()), (item.spec for item in order)
    for problem in (*find_problems(specs, dependencies), *find_count_problems(specs)):
        cursor = cursors[problem.service]
        # An invalid member, or a circular dependency, has already been reported.
        names = (problem.service, *owners_of(by_name[problem.service]))
        if not any(cursor.source.problems.has_error_in(cursors[name].path) for name in names):
            cursor.source.problems.add(error_for_field(cursor, problem.field, problem.message))
    return [
        item._replace(
            spec=by_name[item.spec.name], has_explicit_replicas=item.spec.name in explicit
        )
        for item in services
    ]


def _read_watch(cursor: Cursor) -> int | None:
    """Read `x-release-watch`, the time for which a release is watched for crash loops."""
    duration_ns = cursor.parse_with(values.duration_ns)
    if duration_ns > MAX_WATCH_NS:
        raise cursor.error("must be at most 24h")
    return duration_ns


def _read_allowances(cursor: Cursor) -> tuple[str, ...]:
    """Read `x-previews`, which lists the external resources that the stack's previews may use."""

    def read_item(item: Cursor) -> str:
        if problem := allowance_problem(item.text()):
            raise item.error(problem)
        return item.text()

    allow = cursor.fields(keys.PREVIEWS).get("allow")
    return () if allow is None else tuple(map(read_item, allow.items()))


def _build_stack(
    services: list[ParsedService],
    locations: dict[tuple[str, str], str],
    context: StackContext,
    order: Order,
) -> ParsedStack:
    """Build the stack from its services and the networks, configs and secrets that they use."""
    specs = tuple(service.spec for service in services)
    runs = [spec.task.run for spec in specs]
    networks_used = {item.network for spec in specs for item in spec.task.networks}
    networks = context.networks.select_used(networks_used)
    context.volumes.warn_unused(mount.source for run in runs for mount in run.mounts)
    configs = context.configs.select_used({use.name for run in runs for use in run.configs})
    builds = tuple(service.build for service in services if service.build)
    build_secrets = {name for build in builds for name in build.secrets}
    secrets = context.secrets.select_used(
        {use.name for run in runs for use in run.secrets}, build_secrets
    )
    files = {("config", item.name): item for item in configs} | {
        ("secret", item.name): item for item in secrets
    }
    stack = StackSpec(
        name=context.stack_name,
        services=specs,
        networks=networks,
        preserve_replicas=tuple(
            item.spec.name for item in services if not item.has_explicit_replicas
        ),
        dependencies=tuple(spec for spec, _ in order),
        external_volumes=context.volumes.select_external(m.source for r in runs for m in r.mounts),
    )
    return ParsedStack(
        with_steps(stack),
        locations
        | context.networks.locations()
        | context.volumes.locations()
        | {key: item.cursor.location() for key, item in files.items()},
        specs_of(ConfigSpec, configs),
        specs_of(SecretSpec, secrets),
        {key: item.origin for key, item in files.items() if item.origin},
        undefined=_undefined(runs, networks_used, context),
        builds=builds,
        commands=context.secrets.list_commands(),
    )


def _check_services(services: Sequence[ParsedService], cursors: Mapping[str, Cursor]) -> None:
    """Record the errors that involve several services."""
    _check_steps(services, cursors)
    check_groups([service.spec for service in services], cursors)


def _check_steps(services: Iterable[ParsedService], cursors: Mapping[str, Cursor]) -> None:
    """Record an error for each `pre_start` step whose job name is taken or too long."""
    names = {service.spec.name for service in services}
    for service in services:
        for job in step_jobs(service.spec):
            prefix = f"a 'pre_start' step of this service runs as the job '{job.name}'"
            if job.name in names:
                cursors[service.spec.name].add_deploy_error(
                    f"{prefix}, but a service with that name already exists; rename that service"
                )
            elif len(job.name) > values.NAME_LIMIT:
                cursors[service.spec.name].add_deploy_error(
                    f"{prefix}, which is {len(job.name)} characters long, but the limit is "
                    f"{values.NAME_LIMIT}; shorten the stack name or the service name"
                )


def _undefined(
    runs: Iterable[RunSpec], networks: Set[str], context: StackContext
) -> frozenset[tuple[str, str]]:
    """Return the (kind, full name) of each object that is used but not defined."""
    volumes, configs, secrets = set(), set(), set()
    for run in runs:
        volumes |= {
            item.source for item in run.mounts if item.kind is MountKind.VOLUME and item.source
        }
        configs |= {use.name for use in run.configs}
        secrets |= {use.name for use in run.secrets}
    defined = context.networks.by_key.values()
    undefined = {("network", name) for name in networks - {item.spec.name for item in defined}}
    for kind, names, definitions in (
        ("volume", volumes, context.volumes),
        ("config", configs, context.configs),
        ("secret", secrets, context.secrets),
    ):
        undefined |= {
            (kind, name) for name in names - {item.name for item in definitions.by_key.values()}
        }
    return frozenset(undefined)


def _service(key: nodes.Scalar, context: StackContext, cursor: Cursor) -> ParsedService:
    full_name = f"{context.stack_name}_{key.text}"
    if error := values.name_problem("service", key.text):
        cursor.add_deploy_error(error, key.mark)
    elif len(full_name) > values.NAME_LIMIT:
        cursor.add_deploy_error(
            f"service name '{full_name}' is {len(full_name)} characters long, but the limit is "
            f"{values.NAME_LIMIT}; shorten the stack name or the service name",
            key.mark,
        )
    if cursor.is_null:
        raise cursor.error(f"service '{key.text}' is empty; add 'image' or 'command'", key.mark)
    return read_service(cursor, full_name, context)


def _check_port_conflicts(services: list[ParsedService]) -> None:
    """Record an error for each port that is published twice."""
    taken: dict[tuple[int, Protocol], list[tuple[ParsedService, Port, Cursor]]] = {}
    for service in services:
        for port, cursor in service.ports:
            if port.published is None:
                continue
            earlier = taken.setdefault((port.published, port.protocol), [])
            for owner, earlier_port, earlier_cursor in earlier:
                if (ports_overlap if owner is service else ports_collide)(port, earlier_port):
                    cursor.add_deploy_error(
                        f"port {port.published} is already published at "
                        f"{earlier_cursor.location()}; use a different port for one of them"
                    )
                    break
            else:
                earlier.append((service, port, cursor))


def _inactive_profiles(mark: Mark, cursor: Cursor) -> tuple[str, ...]:
    """Return the profiles of a disabled service, or () if the service is enabled.

    A disabled service causes a note at `mark`.
    """
    profiles = _find_profiles(cursor)
    if profiles is None or _is_active(profiles):
        return ()
    names = profiles.texts()
    cursor.note(
        f"skipping this service because none of its profiles is in {PROFILES_VARIABLE}: "
        f"{', '.join(names)}",
        mark,
    )
    return names


def _find_profiles(service: Cursor) -> Cursor | None:
    entries = () if service.is_scalar or service.is_list else service.entries()
    return next(
        (item for key, item in entries if key.text == "profiles" and not item.is_null), None
    )


def _is_active(profiles: Cursor) -> bool:
    """Return whether a service with these profiles is enabled."""
    value = profiles.source.environ.get(PROFILES_VARIABLE, "")
    active, names = {word.strip() for word in value.split(",")}, profiles.texts()
    return not names or ALL_PROFILES in active or not active.isdisjoint(names)
