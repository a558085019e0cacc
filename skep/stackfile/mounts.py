"""Parses the top-level `volumes`, and a service's `volumes`, `tmpfs` and `volumes_from`."""

from __future__ import annotations

import functools
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

from skep import portability
from skep.domain.base import Pairs, Record, pairs, replace
from skep.domain.checks.project import is_project_path
from skep.domain.options import values
from skep.domain.options.items import MOUNTS, PROPAGATIONS, VOLUME_NAME
from skep.domain.options.option import with_value
from skep.domain.project import PATHS_LIMIT, below, contains, toward_project
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec
from skep.domain.spec.storage import LocalPath, LocalPathState, Mount, MountKind, ProjectMount
from skep.domain.storage import normalize_path
from skep.patterns import Pattern
from skep.stackfile import keys, nodes
from skep.stackfile.networks import is_null_or_empty, read_external
from skep.stackfile.paths import resolve_path
from skep.stackfile.reader import Cursor, Fields
from skep.stackfile.warnings import StackWarning

# Fields that a mount takes from the volume's definition in the file.
_VOLUME_FIELDS = ("source", "driver", "driver_options", "labels", "is_movable")
_WINDOWS = Pattern(r"(?:^|:)[A-Za-z]:\\")
# Options for Docker Desktop and SELinux, which have no effect on nodes.
_IGNORED_OPTIONS = ("z", "Z", "cached", "delegated", "consistent")
_TMPFS_FLAGS = Pattern(r"(?:no)?(?:exec|suid|dev|atime|diratime|relatime)|strictatime|sync|async")
_BIND_FIELDS = {option.field for option in MOUNTS.options if option.key.startswith("bind.")}
_TMPFS_VALUES = ("uid", "gid", "nr_inodes", "nr_blocks", "mpol", "huge")

_FROM = "volumes_from"
_REMEDY = "list a named volume under 'volumes' in both services"


class ScanRequest(NamedTuple):
    """A project path to inspect and pack."""

    path: str
    """The path relative to the stack's project directory."""
    source: str
    """The absolute path."""
    directory: str
    """The checkout or project directory that `source` must be in after resolving links."""
    excluded: Set[str] = frozenset()
    """Paths relative to `source` that no task would see."""


Scanner = Callable[[ScanRequest], LocalPath]


def scan_nothing(request: ScanRequest) -> LocalPath:
    """Report a path as unknown. By default, a stack file cannot read other files."""
    return LocalPath(path=request.path, state=LocalPathState.UNKNOWN)


class ProjectPaths:
    """The project paths that a stack's services mount.

    The parser only describes these paths. Managers decide what each of them becomes; see
    `skep.domain.spec.storage.ProjectMount`.
    """

    def __init__(self, checkout: str = "") -> None:
        self._checkout = checkout
        self._paths: dict[str, tuple[ScanRequest, Cursor]] = {}

    def add(self, cursor: Cursor, mount: Mount, written: str) -> Mount:
        """Return a bind mount with its project path, given its source as written in the file.

        The mount is unchanged if it is a host path.
        """
        if written.startswith("/") and not _is_pwd_relative(cursor.node):
            return mount
        # An included file may have a separate project directory, with its own `.git` to omit.
        main, source = cursor.source.directory, mount.source
        own = cursor.directory if source == cursor.directory != main else ""
        directories = (d for d in (own, self._checkout, main, cursor.directory) if d and main)
        directory = next((d for d in directories if contains(".", _relative(source, d))), "")
        path = _relative(source, main) if directory else ""
        if portability.split_drive(written)[0] and not is_project_path(path):
            raise _reject_windows_path(cursor, written)
        if written.startswith("~") or "{{" in source or not is_project_path(path):
            text = (
                f"{source} is not shipped to the nodes, so it refers to that path on the node that "
                "runs the task; to ship it, use a relative path inside the project directory or, "
                "except in a preview, its Git checkout"
            )
            error = (
                f"{written} is not a fixed path in the repository, and the nodes have no checkout; "
                "mount a path in the repository, or an absolute path on the node"
            )
            cursor.source.warn(StackWarning(text, cursor.location(), git_error=error))
            return mount
        self._paths.setdefault(path, (ScanRequest(path, source, directory), cursor))
        return replace(mount, project=ProjectMount(path=path))

    def split_ancestors(self, mounts: Sequence[Mount]) -> Iterator[Mount]:
        """Yield a service's mounts, with the project directory as a separate mount inside `..`.

        Project paths do not include the project directory's name, so managers could not otherwise
        tell that `..` contains `./data`, and would give the two mounts separate data.
        """
        targets = {normalize_path(mount.target) for mount in mounts}
        for mount in mounts:
            yield mount
            if mount.project is None:
                continue
            path, target = mount.project.path, normalize_path(mount.target)
            request, cursor = self._paths[path]
            while child := toward_project(path):
                source = posixpath.normpath(posixpath.join(cursor.source.directory, child))
                path, target = child, posixpath.join(target, posixpath.basename(source))
                if target in targets:
                    break
                self._paths.setdefault(path, (request._replace(path=path, source=source), cursor))
                project = ProjectMount(path=path, is_implied=True)
                yield replace(mount, source=source, target=target, project=project)

    def scan(self, runs: Iterable[RunSpec], scanner: Scanner) -> tuple[LocalPath, ...]:
        """Inspect the paths that these specs mount, and return them sorted."""
        uses: dict[str, list[tuple[RunSpec, Mount]]] = {}
        for run in runs:
            for mount in run.mounts:
                if mount.project is not None:
                    uses.setdefault(mount.project.path, []).append((run, mount))
        if len(uses) > PATHS_LIMIT:
            self._paths[max(uses)][1].add_deploy_error(
                f"the stack mounts {len(uses)} relative paths, but the limit is {PATHS_LIMIT}; "
                "mount their parent directories instead"
            )
            return ()
        writable = {path for path in uses if any(not m.is_read_only for _, m in uses[path])}
        paths = []
        for path in sorted(uses):
            request, cursor = self._paths[path]
            nested = {below(path, item) for item in uses if item != path and contains(path, item)}
            hidden = set.intersection(*(set(_list_hidden(*use)) for use in uses[path]))
            if path in writable:
                # The volume also provides the nested paths to the services that mount them.
                excluded = {item for item in hidden if not _overlaps_any(item, nested)}
            else:
                excluded = hidden | {below(path, item) for item in writable if contains(path, item)}
            paths.append(local := scanner(request._replace(excluded=excluded)))
            if local.state is LocalPathState.OUTSIDE:
                cursor.warn(
                    f"{request.source} leads out of {request.directory} and is not shipped to "
                    "the nodes; to ship it, replace the link with its content"
                )
        return tuple(paths)


def _is_pwd_relative(node: nodes.Node) -> bool:
    """Return whether the source of a mount, in either syntax, was written as `$PWD/...`."""
    if isinstance(node, nodes.Mapping):
        return any(key.text == "source" and _is_pwd_relative(value) for key, value in node.entries)
    return isinstance(node, nodes.Scalar) and node.is_pwd_relative


def _relative(path: str, directory: str) -> str:
    return posixpath.relpath(f"/{path.lstrip('/')}", f"/{directory.lstrip('/')}")


def _overlaps_any(path: str, others: Iterable[str]) -> bool:
    return any(contains(path, other) or contains(other, path) for other in others)


def _list_hidden(run: RunSpec, mount: Mount) -> Iterator[str]:
    """Yield the paths inside a mount that other mounts cover, such as "node_modules"."""
    prefix = f"{normalize_path(mount.target)}/"
    for other in run.mounts:
        if (target := normalize_path(other.target)).startswith(prefix):
            yield target.removeprefix(prefix)


class ParsedVolume(NamedTuple):
    """A volume's full name and the settings that nodes use to create it."""

    name: str
    cursor: Cursor
    driver: str = ""
    driver_options: Pairs = ()
    labels: Pairs = ()
    is_movable: bool = False
    is_external: bool = False
    has_default_name: bool = True


class Volumes(Record, frozen=True):
    """The volumes available to a stack's services, by their key in the file."""

    stack_name: str
    by_key: Mapping[str, ParsedVolume]

    def build_mount(self, cursor: Cursor, key: str, target: str) -> Mount:
        """Return a mount of the volume with this key at `target`."""
        volume = self.by_key.get(key)
        if volume is None:
            hint = keys.did_you_mean(key, self.by_key) or (
                f"; add it there, or use './{key}' to mount a directory"
            )
            cursor.add_deploy_error(
                f"volume '{key[:60]}' is not defined in the top-level 'volumes:' section{hint}"
            )
            volume = ParsedVolume(f"{self.stack_name}_{key}", cursor)
        return Mount(
            kind=MountKind.VOLUME,
            target=target,
            source=volume.name,
            driver=volume.driver,
            driver_options=volume.driver_options,
            labels=volume.labels,
            is_movable=volume.is_movable,
        )

    def locations(self) -> dict[tuple[str, str], str]:
        """Return the location of each non-external volume, for `ParsedStack.locations`."""
        owned = (volume for volume in self.by_key.values() if not volume.is_external)
        return {("volume", volume.name): volume.cursor.location() for volume in owned}

    def select_external(self, used: Iterable[str]) -> tuple[str, ...]:
        """Return the names of the external volumes among `used`."""
        external = {volume.name for volume in self.by_key.values() if volume.is_external}
        return tuple(sorted(external.intersection(used)))

    def warn_unused(self, used: Iterable[str]) -> None:
        """Warn about volumes that no service uses."""
        names = set(used)
        for volume in self.by_key.values():
            if volume.name not in names:
                volume.cursor.note("this volume is not used by any service and will not be created")


def read_volumes(cursor: Cursor | None, stack_name: str) -> Volumes:
    """Read the top-level `volumes` section, recording any errors."""
    volumes: dict[str, ParsedVolume] = {}
    for key, value in cursor.attempt_list(Cursor.entries) if cursor else []:
        key_cursor = Cursor(key, value.path, value.source, value.engine)
        default = ParsedVolume(f"{stack_name}_{key.text}", key_cursor)
        read = functools.partial(_volume, default, key.text)
        volume = default if is_null_or_empty(value) else value.attempt(read, default)
        key_cursor.attempt(functools.partial(_check_name, volume.name), None)
        volumes[key.text] = volume
    return Volumes(stack_name, volumes)


def _volume(default: ParsedVolume, key: str, cursor: Cursor) -> ParsedVolume:
    fields = cursor.fields(keys.VOLUME)
    is_external, old_name = fields.read("external", read_external, (False, ""))
    name = fields.read("name", Cursor.text, old_name)
    is_movable = fields.read("x-movable", Cursor.boolean, False)
    if is_external:
        _reject_external_conflicts(fields)
        return ParsedVolume(
            name or key,
            default.cursor,
            is_movable=is_movable,
            is_external=True,
            has_default_name=False,
        )
    driver = fields.read("driver", Cursor.text, "").strip()
    options: Pairs = fields.read("driver_opts", Cursor.labels, ())
    if driver in ("", "default", "local") and _find_relative_device(options):
        fields["driver_opts"].add_deploy_error(
            "the device is not an absolute path on a node; mount the path directly in the services "
            "instead, as in './data:/data'"
        )
    return ParsedVolume(
        name or default.name,
        default.cursor,
        driver="" if driver in ("default", "local") else driver,
        driver_options=options,
        labels=fields.read("labels", Cursor.labels, ()),
        is_movable=is_movable,
        has_default_name=not name,
    )


def _find_relative_device(options: Pairs) -> str:
    """Return the device of a volume with `o: bind` if it is a relative path, or ""."""
    device, flags = (dict(options).get(name, "") for name in ("device", "o"))
    is_bind = not {"bind", "rbind"}.isdisjoint(flag.strip() for flag in flags.split(","))
    return device if is_bind and not device.startswith(("/", "{{")) else ""


def _reject_external_conflicts(fields: Fields) -> None:
    """Record an error for each key that an external volume cannot have, as Docker does."""
    for key, cursor in fields.by_key.items():
        if key not in ("external", "name", "x-movable") and not is_null_or_empty(cursor):
            cursor.source.problems.add(
                cursor.error(
                    f"'{key}' cannot be set on an external volume, which already exists; remove "
                    "this key or 'external'"
                )
            )


def _check_name(name: str, cursor: Cursor) -> None:
    # Templates are expanded on the node.
    if "{{" not in name and not VOLUME_NAME.fullmatch(name):
        raise cursor.error(
            f"invalid volume name '{name[:80]}': use letters, digits, '_', '.' and '-'"
        )


def read_mounts(fields: Fields, volumes: Volumes, paths: ProjectPaths) -> tuple[Mount, ...]:
    """Read a service's mounts in file order, and add its relative paths to `paths`.

    Duplicate targets are detected later, when the complete spec is validated.
    """
    mounts: list[Mount] = []
    empty: list[Cursor] = []
    for item in fields.read("volumes", Cursor.items, empty):
        mounts += item.attempt_list(functools.partial(_mounts, volumes, paths))
    tmpfs = fields.get("tmpfs")
    if tmpfs is not None:
        items = [tmpfs] if tmpfs.is_scalar else tmpfs.attempt(Cursor.items, empty)
        for item in items:
            mounts += item.attempt_list(lambda child: [child.parse_with(short_tmpfs)])
    return tuple(paths.split_ancestors(mounts))


def list_volume_names(cursor: Cursor, volumes: Volumes) -> set[str]:
    """Return the full names of the volumes in a service's `volumes:` that the files define."""
    items = (item for item in cursor.items() if _is_volume(item))
    names = {mount.source for item in items for mount in _mounts(volumes, ProjectPaths(""), item)}
    return names & {volume.name for volume in volumes.by_key.values()}


def list_project_sources(cursor: Cursor, volumes: Volumes) -> set[str]:
    """Return the absolute paths of the project mounts in a service's `volumes:`."""
    mounts = (mount for item in cursor.items() for mount in _mounts(volumes, ProjectPaths(), item))
    return {mount.source for mount in mounts if mount.project}


def has_only_named_volumes(cursor: Cursor) -> bool:
    """Return whether `volumes:` lists only named volumes, the only type that process services
    support.
    """
    return cursor.is_list and all(map(_is_volume, cursor.items()))


def _is_volume(cursor: Cursor) -> bool:
    if isinstance(cursor.node, nodes.Scalar):
        return (
            re.match(r"[A-Za-z0-9{][^:/]*:/", portability.split_drive(cursor.node.text)[1])
            is not None
        )
    if not isinstance(cursor.node, nodes.Mapping):
        return False
    by_key = {key.text: child.node for key, child in cursor.entries()}
    kind, source = by_key.get("type"), by_key.get("source")
    is_volume = kind is None or (isinstance(kind, nodes.Scalar) and kind.text == "volume")
    return is_volume and source is not None


def _mounts(volumes: Volumes, paths: ProjectPaths, cursor: Cursor) -> list[Mount]:
    mounts, source = (
        _read_short_syntax(cursor, volumes)
        if cursor.is_scalar
        else _read_long_syntax(cursor, volumes)
    )
    return mounts if source is None else [paths.add(cursor, mount, source) for mount in mounts]


# ---------------------------------------------------------------------------- short syntax


def _read_short_syntax(cursor: Cursor, volumes: Volumes) -> tuple[list[Mount], str | None]:
    """Read a mount in the short syntax. Return it and, for a bind mount, its source as written."""
    text = cursor.text().strip()
    drive, rest = portability.split_drive(text)
    if _WINDOWS.search(rest) or (drive and ":" not in rest):
        raise _reject_windows_path(cursor, text)
    source, target, options = _split(cursor, rest)
    source = drive + source
    is_bind = bool(drive) or source.startswith(("/", "~", "."))
    settings = _options(cursor, options, is_bind=is_bind)
    if is_bind:
        path = resolve_path(cursor, source)
        if source.startswith(("/", "~")):
            cursor.source.created_paths.add(path)
        return [Mount(kind=MountKind.BIND, target=target, source=path, **settings)], source
    anonymous = Mount(kind=MountKind.VOLUME, target=target)
    return [
        replace(volumes.build_mount(cursor, source, target) if source else anonymous, **settings)
    ], None


def _reject_windows_path(cursor: Cursor, text: str) -> Exception:
    return cursor.error(
        f"'{text[:60]}' is a Windows path, but nodes run Linux; use a path such as /srv/data"
    )


def _split(cursor: Cursor, text: str) -> tuple[str, str, list[str]]:
    """Split the short syntax into source, target and options."""
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise cursor.error(
            f"invalid mount '{text[:60]}': must be SOURCE:TARGET or SOURCE:TARGET:ro"
        )
    if len(parts) == 1:
        return "", parts[0], []
    if len(parts) == 2 and parts[0].startswith("/") and not parts[1].startswith("/"):
        return "", parts[0], parts[1].split(",")
    return parts[0], parts[1], parts[2].split(",") if len(parts) == 3 else []


def _options(cursor: Cursor, words: list[str], *, is_bind: bool) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for word in words:
        if word in ("ro", "rw"):
            settings["is_read_only"] = word == "ro"
        elif is_bind and word in PROPAGATIONS:
            settings["propagation"] = word
        elif not is_bind and word == "nocopy":
            settings["is_no_copy"] = True
        elif word in _IGNORED_OPTIONS:
            cursor.note(f"mount option '{word}' is ignored")
        else:
            hint = keys.did_you_mean(word, ("ro", "rw", "nocopy", *PROPAGATIONS))
            cursor.warn(f"ignoring unknown mount option '{word[:40]}'{hint}")
    return settings


def short_tmpfs(text: str) -> Mount:
    """Parse a tmpfs mount such as "/run" or "/run:size=64m,mode=1777,uid=1000,noexec".

    Raises:
        BadValue: An option is unknown or has an invalid value.
    """
    target, colon, rest = text.partition(":")
    settings: dict[str, Any] = {}
    driver_options: dict[str, str] = {}
    for word in rest.split(",") if colon else ():
        name, separator, value = word.partition("=")
        if name == "size" and separator:
            settings["size_bytes"] = values.size_bytes(value) or None
        elif name == "mode" and separator:
            settings["mode"] = values.file_mode(value)
        elif word in ("ro", "rw"):
            settings["is_read_only"] = word == "ro"
        elif (_TMPFS_FLAGS.fullmatch(name) and not separator) or (name in _TMPFS_VALUES and value):
            driver_options[name] = value
        else:
            raise values.BadValue(
                f"invalid tmpfs option '{name[:40]}'; use options such as 'size=64m,mode=1777'"
            )
    return Mount(
        kind=MountKind.TMPFS, target=target, driver_options=pairs(driver_options), **settings
    )


# ----------------------------------------------------------------------------- long syntax


def _read_long_syntax(cursor: Cursor, volumes: Volumes) -> tuple[list[Mount], str | None]:
    fields, settings = cursor.read_struct_fields(MOUNTS)
    source, kind = settings.get("source"), settings.get("kind", MountKind.VOLUME)
    if "type" in fields and "kind" not in settings:
        # The other keys cannot be validated without a valid type.
        return [], None
    if kind is MountKind.VOLUME and settings.keys() & _BIND_FIELDS:
        fields["bind"].warn("'bind' is ignored: it does not apply to volumes")
        settings = {name: value for name, value in settings.items() if name not in _BIND_FIELDS}
    if kind is MountKind.BIND:
        if source is None:
            raise cursor.error("a mount of type 'bind' requires 'source', a path on the node")
        settings["source"] = fields["source"].attempt(
            lambda child: resolve_path(child, source), "/"
        )
    elif kind is MountKind.VOLUME and source:
        volume = volumes.build_mount(fields["source"], source, settings.get("target", ""))
        settings = {name: getattr(volume, name) for name in _VOLUME_FIELDS} | settings
        settings["source"] = volume.source
    return [cursor.build_struct(MOUNTS, settings)], source if kind is MountKind.BIND else None


class VolumeSource(Record, frozen=True):
    """An entry of `volumes_from`, such as "app:ro"."""

    key: str
    mode: str
    cursor: Cursor


def list_sources(service: Cursor) -> list[VolumeSource]:
    """Return the entries of a service's `volumes_from`. Raises an error if it is not a list."""
    entries = service.entries() if isinstance(service.node, nodes.Mapping) else []
    section = next((cursor for key, cursor in entries if key.text == _FROM), None)
    sources = []
    for item in section.items() if section is not None and not section.is_null else ():
        key, _, mode = item.text().removeprefix("service:").partition(":")
        sources.append(VolumeSource(key, mode, item))
    return sources


def inherit_mounts(
    specs: Mapping[str, ServiceSpec], cursors: Mapping[str, Cursor], prefix: str
) -> dict[str, ServiceSpec]:
    """Return the specs with the mounts that they inherit, recording any errors.

    With `volumes_from`, services share storage, so the scheduler colocates them.

    As in Docker, a service's own mount takes precedence over an inherited one with the same target,
    and a later entry over an earlier one.

    Args:
        specs: The services that were parsed, by full name.
        cursors: All enabled services, by full name.
        prefix: The prefix that turns a key into a full service name.
    """
    result = dict(specs)
    pending = {name: cursors[name].attempt_list(list_sources) for name in specs}
    pending = {name: sources for name, sources in pending.items() if sources}
    # Services that remain are in a cycle, which is reported as a dependency error.
    while ready := [
        name for name in pending if all(prefix + item.key not in pending for item in pending[name])
    ]:
        for name in ready:
            own = specs[name].task.run.mounts
            inherited: dict[str, Mount] = {}
            for source in pending.pop(name):
                if problem := _find_problem(source, specs[name], result, cursors, prefix):
                    source.cursor.source.problems.add(source.cursor.error(problem))
                elif (parent := result.get(prefix + source.key)) is not None:
                    inherited |= _inherit(source, parent)
            for mount in own:
                inherited.pop(normalize_path(mount.target), None)
            result[name] = with_value(specs[name], "task.run.mounts", (*own, *inherited.values()))
    return result


def _find_problem(
    source: VolumeSource,
    heir: ServiceSpec,
    specs: Mapping[str, ServiceSpec],
    cursors: Mapping[str, Cursor],
    prefix: str,
) -> str:
    key = source.key[:60]
    if key == "container" and prefix + key not in cursors:
        return f"'{_FROM}' cannot refer to a container, which may be on any node; {_REMEDY}"
    if prefix + source.key not in cursors:
        hint = keys.did_you_mean(key, [name.removeprefix(prefix) for name in cursors])
        return f"'{_FROM}' refers to service '{key}', which is undefined or disabled{hint}"
    if source.mode not in ("", "ro", "rw"):
        return f"invalid '{_FROM}' mode '{source.mode[:40]}'; use 'ro' or 'rw'"
    if (parent := specs.get(prefix + source.key)) is None:
        return ""
    if {heir.task.engine, parent.task.engine} != {DOCKER}:
        return f"'{_FROM}' requires both services to run containers; {_REMEDY}"
    mounts = _shareable(parent)
    overridden = {normalize_path(mount.target) for mount in heir.task.run.mounts}
    for mount in mounts:
        if not mount.source and normalize_path(mount.target) not in overridden:
            return (
                f"'{_FROM}' cannot share the anonymous volume {mount.target[:80]} of '{key}'; "
                f"give it a name, as in 'data:{mount.target[:80]}'"
            )
    if not mounts:
        return (
            f"service '{key}' lists no volumes, and '{_FROM}' cannot share the volumes that only "
            f"its image declares; {_REMEDY}"
        )
    return ""


def _shareable(spec: ServiceSpec) -> list[Mount]:
    kinds = (MountKind.VOLUME, MountKind.BIND)
    return [mount for mount in spec.task.run.mounts if mount.kind in kinds]


def _inherit(source: VolumeSource, parent: ServiceSpec) -> dict[str, Mount]:
    mounts = _shareable(parent)
    source.cursor.warn(
        f"only the volumes that '{source.key[:60]}' lists are shared; files in a volume that only "
        "its image declares will be missing"
    )
    return {
        normalize_path(mount.target): replace(
            mount,
            is_read_only=mount.is_read_only or source.mode == "ro",
            # Only the image of the other service populates the volume.
            is_no_copy=mount.kind is MountKind.VOLUME,
        )
        for mount in mounts
    }
