"""Merges several files into one tree, following Compose's rules (compose-spec, 13-merge).

Maps are merged by key, lists are appended, and everything else is replaced. Commands, entrypoints,
health check tests and extension fields are replaced as a whole. Variables and labels are merged by
name in either syntax, subnets by address, and ports by what they publish.

A null value changes nothing, except that a null command or entrypoint restores the image's default.
`!reset` removes the earlier value and `!override` replaces it. An object that becomes external
keeps only its name. Every node keeps its position, so errors point to the right file.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep import portability
from skep.domain.base import replace
from skep.domain.options.option import Shape
from skep.domain.options.ports import parse_short_ports
from skep.domain.options.service import SERVICE
from skep.domain.options.values import BadValue
from skep.stackfile import keys, nodes
from skep.stackfile.errors import ErrorCollector, error_at, format_location
from skep.stackfile.nodes import Mapping, Node, Scalar, Sequence
from skep.stackfile.tags import OVERRIDE, RESET

Path = tuple[str, ...]

_COMMANDS = {("command",), ("entrypoint",)}
# Checks that can be written as a command or as a map.
_CHECKS = {("x-ready",), ("x-safe-to-stop",), ("x-members", "leader")}
_MEMBERS = ("x-members",)
_REPLACED = {*_COMMANDS, ("healthcheck", "test"), *((*check, "test") for check in _CHECKS)}
_BY_NAME = {
    tuple(option.key.split(".")) for option in SERVICE if option.type.shape is Shape.MAP
} | {
    ("labels",),
    *(("build", name) for name in ("additional_contexts", "args", "labels")),
}
_OF_OBJECT_BY_NAME = {("labels",), ("driver_opts",)}
_OBJECTS = ("networks", "volumes", "configs", "secrets")
# Keys that accept either a single value or a list.
_LISTED = {(option.key,) for option in SERVICE if option.type.shape is Shape.ONE_OR_MORE}
_LISTED |= {("env_file",), ("label_file",), ("tmpfs",)}
_SUBNETS = ("ipam", "config")
_PORTS = ("ports",)
_BY_TARGET = {("volumes",), ("devices",), ("configs",), ("secrets",)}
_NETWORKS = ("networks",)
_TRUE = ("true", "yes", "y", "on")
_HOSTS = (("extra_hosts",), ("build", "extra_hosts"))
_BUILD = ("build",)
_LOGGING = ("logging",)
_DEPENDS_ON = ("depends_on",)


def strip_merge_tags(node: Node) -> Node:
    """Return a tree without its `!reset` values and merge tags."""
    if isinstance(node, Scalar):
        return replace(node, tag="") if node.tag else node
    if isinstance(node, Sequence):
        items = tuple(strip_merge_tags(item) for item in node.items if item.tag != RESET)
        return _sequence(node, items)
    entries = tuple(
        (key, strip_merge_tags(value)) for key, value in node.entries if value.tag != RESET
    )
    return with_entries(node, entries)


def merge_all(trees: Iterable[Node], problems: ErrorCollector) -> Node:
    """Merge files or documents in order. There must be at least one."""
    first, *rest = trees
    result = strip_merge_tags(first)
    for tree in rest:
        result = merge_trees(result, tree, problems)
    return result


def merge_trees(base: Node, override: Node, problems: ErrorCollector, path: Path = ()) -> Node:
    """Merge `override` into `base`, which must already be free of merge tags."""
    if override.tag == OVERRIDE:
        return strip_merge_tags(override)
    within = path[2:] if path[:1] == ("services",) else ()
    over_is_null = isinstance(override, Scalar) and override.is_null and within not in _COMMANDS
    if over_is_null or (isinstance(base, Scalar) and base.is_null):
        return base if over_is_null else strip_merge_tags(override)
    are_maps = isinstance(base, Mapping) and isinstance(override, Mapping)
    if within == _MEMBERS and not are_maps:
        # `true` adds nothing to a map.
        is_true = isinstance(override, Scalar) and override.text.lower() in _TRUE
        return base if is_true and isinstance(base, Mapping) else strip_merge_tags(override)
    if within in _REPLACED or (within in _CHECKS and not are_maps):
        return strip_merge_tags(override)
    base, override = (_normalize(node, path, within) for node in (base, override))
    if isinstance(base, Mapping) and isinstance(override, Mapping):
        if within == _LOGGING and not _is_same_driver(base, override):
            return strip_merge_tags(override)
        return _merge_maps(base, override, problems, path)
    if isinstance(base, Sequence) and isinstance(override, Sequence):
        return _merge_lists(base, override, problems, path)
    if type(base) is not type(override) and _is_read(path):
        name = path[-1] if path else "the file"
        problems.add(
            error_at(
                override.mark,
                f"cannot merge {name}: it is {_kind(override)} here, but {_kind(base)} at "
                f"{format_location(base.mark)}; use the same form in both files, or tag it with "
                "'!override' to replace it",
            )
        )
    return strip_merge_tags(override)


def _normalize(node: Node, path: Path, within: Path) -> Node:
    if _is_by_name(path) or within == _NETWORKS:
        return _list_to_map(node, names_only=within == _NETWORKS)
    if within in _HOSTS:
        return _as_hosts(node)
    if within == _DEPENDS_ON:
        return dependencies_by_name(node)
    if within == _BUILD:
        return as_build(node)
    return _as_list(node) if within in _LISTED else node


def _merge_lists(
    base: Sequence, override: Sequence, problems: ErrorCollector, path: Path
) -> Sequence:
    within = path[2:] if path[:1] == ("services",) else ()
    if within == _PORTS:
        return _merge_ports(base, override)
    if within in _BY_TARGET:
        return _merge_by_target(base, override, within[0])
    if path[:1] == _NETWORKS and path[2:] == _SUBNETS:
        return _merge_subnets(base, override, problems, path)
    return _sequence(base, (*base.items, *strip_reset_items(override)))


def _is_by_name(path: Path) -> bool:
    """Return whether the value at `path` holds user-defined names, as a map or a list."""
    top, within = path[:1], path[2:]
    return (top == ("services",) and within in _BY_NAME) or (
        bool(top) and top[0] in _OBJECTS and within in _OF_OBJECT_BY_NAME
    )


def strip_reset_items(node: Sequence) -> tuple[Node, ...]:
    """Return the items of a list, omitting those tagged `!reset`."""
    return tuple(strip_merge_tags(item) for item in node.items if item.tag != RESET)


def _merge_maps(base: Mapping, override: Mapping, problems: ErrorCollector, path: Path) -> Mapping:
    entries = {key.text: (key, value) for key, value in base.entries}
    if len(path) == 2 and path[0] in _OBJECTS and _is_external(override):
        entries = {
            key: entry for key, entry in entries.items() if key == "name" or key.startswith("x-")
        }
    by_name = _is_by_name(path)
    for key, value in override.entries:
        existing, child = entries.get(key.text), _child_path(path, key.text)
        if value.tag == RESET:
            entries.pop(key.text, None)
        elif existing is None or by_name or _is_opaque(child):
            # Replace instead of merging. A null variable is meaningful (it takes its value from the
            # environment), and the merge rules of other tools' extensions are unknown.
            entries[key.text] = (key, strip_merge_tags(value))
        else:
            result = merge_trees(existing[1], value, problems, child)
            entries[key.text] = (key if result.mark == value.mark else existing[0], result)
    return with_entries(base, tuple(entries.values()))


def _child_path(path: Path, key: str) -> Path:
    """Return the path of a map's value. A job has the path and the merge rules of a service."""
    if (path, key) == ((), "jobs"):
        return ("services",)
    is_deploy = key == "x-deploy" and len(path) == 2 and path[0] == "services"
    return (*path, "deploy" if is_deploy else key)


def _is_opaque(path: Path) -> bool:
    """Return whether a path is an extension that is replaced as a whole."""
    is_service = path[:-1] == ("services",)
    is_merged = path[0] == "services" and path[2:] in (_MEMBERS, *_CHECKS)
    return path[-1].startswith("x-") and not (is_service or is_merged)


def _list_to_map(node: Node, *, names_only: bool) -> Node:
    """Convert a list of "name=value" items, or of bare names with `names_only`, to a map.

    Any other value is returned unchanged, and is reported later when it is read.
    """
    if not isinstance(node, Sequence):
        return node
    entries: dict[str, tuple[Scalar, Node]] = {}
    for item in node.items:
        if not isinstance(item, Scalar) or item.is_null or (item.error and names_only):
            return node
        name, separator, text = (item.text, "", "") if names_only else item.text.partition("=")
        is_plain = not (separator or item.error)
        value = Scalar(item.mark, text, is_plain=is_plain, tag=item.tag, error=item.error)
        entries[name] = (Scalar(item.mark, name), value)
    return with_entries(Mapping(node.mark, (), 1, node.tag), tuple(entries.values()), tag=node.tag)


def dependencies_by_name(node: Node) -> Node:
    """Convert the short syntax of `depends_on` to the long syntax.

    As in Compose, merging the result overrides an earlier file's `condition`, but not `restart`.
    """
    named = _list_to_map(node, names_only=True)
    if named is node or not isinstance(named, Mapping):
        return node
    entries = tuple((key, _default_dependency(value)) for key, value in named.entries)
    return with_entries(named, entries, tag=node.tag)


def _default_dependency(node: Node) -> Node:
    defaults = {"condition": "service_started", "required": "true"}
    entries = tuple(
        (Scalar(node.mark, key), Scalar(node.mark, value)) for key, value in defaults.items()
    )
    return with_entries(Mapping(node.mark, (), 1), entries, tag=node.tag)


def _is_same_driver(base: Mapping, override: Mapping) -> bool:
    drivers = [_text(node, "driver") for node in (base, override)]
    return "" in drivers or drivers[0] == drivers[1]


def _merge_ports(base: Sequence, override: Sequence) -> Sequence:
    """Merge two port lists. An override replaces the base port that has the same merge key."""
    rows: list[Node] = []
    indexes: dict[Path, int] = {}
    for key, node in _ports(base.items):
        indexes.setdefault(key, len(rows))
        rows.append(node)
    for key, node in _ports(strip_reset_items(override)):
        if key in indexes:
            rows[indexes[key]] = node
        else:
            rows.append(node)
    return _sequence(base, tuple(rows))


def _merge_subnets(
    base: Sequence, override: Sequence, problems: ErrorCollector, path: Path
) -> Sequence:
    """Merge two subnet lists, combining the entries for the same subnet."""
    rows = list(base.items)
    for node in strip_reset_items(override):
        subnet = _text(node, "subnet") if isinstance(node, Mapping) else ""
        for index, row in enumerate(rows):
            if subnet and isinstance(row, Mapping) and _text(row, "subnet") == subnet:
                rows[index] = merge_trees(row, node, problems, (*path, "[]"))
                break
        else:
            rows.append(node)
    return _sequence(base, tuple(rows))


def _is_external(node: Mapping) -> bool:
    return any(
        key.text == "external"
        and (
            isinstance(value, Mapping)
            or (isinstance(value, Scalar) and value.text.lower() in _TRUE)
        )
        for key, value in node.entries
    )


def _as_hosts(node: Node) -> Node:
    """Convert a map of host names to addresses into a list of "name:address" items."""
    if not isinstance(node, Mapping):
        return node
    items: list[Node] = []
    for key, value in node.entries:
        for address in value.items if isinstance(value, Sequence) else (value,):
            if not isinstance(address, Scalar) or address.is_null or address.error:
                return node
            items.append(Scalar(address.mark, f"{key.text}:{address.text}", is_plain=False))
    return _sequence(Sequence(node.mark, (), 1), tuple(items))


def as_build(node: Node) -> Node:
    """Convert the short syntax of `build`, which is just the context, to a map."""
    if not isinstance(node, Scalar) or node.is_null:
        return node
    context = Scalar(node.mark, "context")
    return with_entries(Mapping(node.mark, (), 1, node.tag), ((context, node),), tag=node.tag)


def _as_list(node: Node) -> Node:
    return Sequence(node.mark, (node,), 1 + node.size) if isinstance(node, Scalar) else node


def _merge_by_target(base: Sequence, override: Sequence, key: str) -> Sequence:
    """Merge two lists of mounts, devices or files. An override replaces the same target."""
    rows: dict[str, Node] = {}
    for node in (*base.items, *strip_reset_items(override)):
        rows[_target(node, key)] = node
    return _sequence(base, tuple(rows.values()))


def entry_key(node: Node, key: str) -> object:
    """Return what identifies an entry of the list `key`, or None if it cannot override another."""
    if isinstance(node, Scalar) and node.error:
        return None
    if key != "ports":
        return _target(node, key).rstrip("/")
    ports = tuple(port for port, _ in _ports((node,)))
    return ports if ports and all(port[1:2] != ("",) for port in ports) else None


def _target(node: Node, key: str) -> str:
    if isinstance(node, Mapping):
        return _text(node, "target") or _text(node, "source")
    if not isinstance(node, Scalar):
        return str(node.mark)
    parts = portability.split_drive(node.text)[1].split(":")
    is_path = key in ("volumes", "devices") and len(parts) > 1 and parts[1].startswith("/")
    return parts[1] if is_path else parts[0]


# Compose merges a port that has no host address with one that has this address.
_ANY_HOST = "0.0.0.0"


def _ports(items: tuple[Node, ...]) -> Iterator[tuple[Path, Node]]:
    """Yield each port with its merge key: target, published port, protocol and host address."""
    for item in items:
        if isinstance(item, Mapping):
            protocol = _text(item, "protocol").lower() or "tcp"
            published, target = _text(item, "published"), _text(item, "target")
            yield (target, published, protocol, _text(item, "host_ip") or _ANY_HOST), item
        elif isinstance(item, Scalar):
            try:
                ports = parse_short_ports(item.text.strip())
            except BadValue:
                yield (item.text,), item
                continue
            for port in ports:
                target, protocol = str(port.target), port.protocol.value
                published = "" if port.published is None else str(port.published)
                host = f"[{port.host_ip}]:" if ":" in port.host_ip else f"{port.host_ip}:"
                before = f"{host if port.host_ip else ''}{published}"
                text = f"{before}{':' if before else ''}{target}/{protocol}"
                single = item if len(ports) == 1 else replace(item, text=text, is_plain=False)
                yield (target, published, protocol, port.host_ip or _ANY_HOST), single
        else:
            yield ("", str(item.mark)), item


def _text(node: Mapping, name: str) -> str:
    for key, value in node.entries:
        if key.text == name and isinstance(value, Scalar) and not value.is_null:
            return value.text
    return ""


def _kind(node: Node) -> str:
    return {Mapping: "a map", Sequence: "a list", Scalar: "a single value"}[type(node)]


def _is_read(path: Path) -> bool:
    """Return whether Skep supports the key. Unsupported keys are reported separately."""
    if path[:1] == ("services",):
        return len(path) < 3 or path[2] in keys.SERVICE.supported
    return not path or path[0] in keys.TOP.supported


def _sequence(original: Sequence, items: tuple[Node, ...]) -> Sequence:
    return Sequence(
        original.mark, items, _check_size(original, 1 + sum(item.size for item in items))
    )


def with_entries(
    original: Mapping, entries: tuple[tuple[Scalar, Node], ...], tag: str = ""
) -> Mapping:
    """Return a map with the same position as `original` and the given entries."""
    size = 1 + sum(1 + value.size for _, value in entries)
    return Mapping(original.mark, entries, _check_size(original, size), tag)


def _check_size(node: Node, size: int) -> int:
    if size > nodes.NODE_LIMIT:
        text = (
            f"the merged files exceed the limit of {nodes.NODE_LIMIT} YAML nodes; merge fewer files"
        )
        raise error_at(node.mark, text)
    return size
