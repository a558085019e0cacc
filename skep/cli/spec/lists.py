"""Repeatable flags that modify list fields of a spec.

`--env` of `service create`, and `--env-add` and `--env-rm` of `service update`, modify the same
list. As in Docker, removals are applied first, an added item replaces the item with the same key,
and removing a missing item is not an error.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from skep.cli.errors import Exit, Failure
from skep.cli.parser.service_options import ServiceSpecOptions
from skep.domain.base import Pairs, pairs
from skep.domain.options.option import Option, Shape, parse_key_values, value_at, with_value
from skep.domain.options.ports import format_exposed_port, format_port
from skep.domain.options.service import SERVICE
from skep.domain.options.values import BadValue
from skep.domain.secret_variables import format_reference
from skep.domain.spec.service import ExposedPort, Port, ServiceSpec
from skep.explain.text import join_names

# Maximum number of existing items to list in a "not found" warning.
NAMED_LIMIT = 10

LISTS = tuple(option for option in SERVICE if option.flag and option.flag.removal)


def read(flag: str, text: str, parse: Callable[[str], Any]) -> Any:
    """Parse the value of an option. Raises Failure."""
    try:
        return parse(text)
    except BadValue as error:
        raise Failure(f"{flag}: {error}", Exit.USAGE) from None


def named_values(flag: str, texts: Iterable[str], *, expected: str = "NAME=VALUE") -> Pairs:
    """Parse pairs such as "NAME=VALUE". Raises Failure."""
    parsed = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not name or not separator:
            problem = f"'{name}' has no value" if name else "a value has no name"
            raise Failure(f"{flag}: {problem}; expected {expected}", Exit.USAGE)
        parsed[name] = value
    return pairs(parsed)


# ------------------------------------------------------------------------------------- item keys


def _normalize_constraint(text: str) -> str:
    """Remove insignificant whitespace from a constraint."""
    return re.sub(r"\s*([=!]=)\s*", r"\1", text.strip())


def _port_key(port: Port) -> Any:
    """Return a port's unique key within a service."""
    return port if port.published is None else (port.published, port.protocol)


# An item's key is unique within its list, and defaults to the item itself.
_KEYS: Mapping[str, Callable[[Any], Any]] = {
    "ports": _port_key,
    "routes": lambda route: route.host + route.path,
    "task.networks": lambda use: use.network,
    "task.run.mounts": lambda mount: mount.target,
    "task.run.configs": lambda use: use.name,
    # The flags only change mounted secrets. The others follow the variables that use them.
    "task.run.secrets": lambda use: use.name if use.is_mounted else format_reference(use.target),
    "task.run.container.ulimits": lambda limit: limit.name,
    "task.placement.constraints": _normalize_constraint,
}


def _key(option: Option, item: Any) -> Any:
    if option.type.shape is Shape.MAP:
        return item[0]
    return _KEYS[option.field](item) if option.field in _KEYS else item


def _items(option: Option, flag: str, texts: Sequence[str]) -> tuple[Any, ...]:
    if option.type.shape is Shape.MAP:
        return named_values(flag, texts)
    items: list[Any] = []
    for text in texts:
        has_parts = any(part.flag for part in option.type.options)
        is_long = has_parts and ("=" in text or option.type.parse is str)
        parse = functools.partial(parse_key_values, option.type) if is_long else option.type.parse
        item = read(flag, text, parse)
        items += item if isinstance(item, list) else [item]
    return tuple(items)


def _removed(option: Option, flag: str, texts: Sequence[str]) -> tuple[Any, ...]:
    """Parse the items to remove.

    Ports, placement preferences and constraints are parsed in full. Other items are identified by
    key.
    """
    if option.field in ("ports", "exposed", "task.placement.preferences"):
        return _items(option, flag, texts)
    return tuple(
        map(_normalize_constraint, texts) if option.field == "task.placement.constraints" else texts
    )


def _matches(option: Option, item: Any, removed: Any) -> bool:
    """Return whether an item matches a removal request."""
    if option.field == "ports":
        if item.protocol is not removed.protocol:
            return False
        if removed.published is None:
            return removed.target in (item.published, item.target)
        return (item.published, item.target) == (removed.published, removed.target)
    if option.field == "task.run.container.extra_hosts":
        # A hostname alone removes all of its entries. A hostname with an address removes only that
        # entry.
        return removed in (item, item.partition(":")[0])
    return bool(_key(option, item) == removed)


def _text(option: Option, item: Any) -> str:
    if isinstance(item, Port):
        return format_port(item)
    return format_exposed_port(item) if isinstance(item, ExposedPort) else str(_key(option, item))


# --------------------------------------------------------------------------------------- changes


class Change(NamedTuple):
    """The requested changes to one list field."""

    option: Option
    added: tuple[Any, ...]
    removed: tuple[Any, ...]

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        """Apply the changes to a spec."""
        option = self.option
        by_key = {
            _key(option, item): item
            for item in value_at(spec, option.field)
            if not any(_matches(option, item, removed) for removed in self.removed)
        }
        for item in self.added:
            # A string item is fully described by its key, so keep its original spelling.
            if not (isinstance(item, str) and _key(option, item) in by_key):
                by_key[_key(option, item)] = item
        items = pairs(by_key.values()) if option.type.shape is Shape.MAP else tuple(by_key.values())
        return with_value(spec, option.field, items)

    def missing(self, spec: ServiceSpec) -> list[str]:
        """Return a warning for each removal of a nonexistent item."""
        option, items = self.option, value_at(spec, self.option.field)
        existing = [_text(option, item) for item in items]
        summary = join_names(existing, NAMED_LIMIT) or "none"
        assert option.flag is not None
        return [
            f"--{option.flag.name}-rm: "
            f"'{removed if isinstance(removed, str) else _text(option, removed)}' not found; "
            f"current values: {summary}"
            for removed in self.removed
            if not any(_matches(option, item, removed) for item in items)
        ]


def changes(options: ServiceSpecOptions, *, is_new: bool) -> list[Change]:
    """Parse the list flags of `service create` or `service update`. Raises Failure."""
    result = []
    for option in LISTS:
        assert option.flag is not None
        add, remove = (
            (option.flag.name, "")
            if is_new
            else (f"{option.flag.name}-add", f"{option.flag.name}-rm")
        )
        added, removed = (
            getattr(options, name.replace("-", "_")) if name else () for name in (add, remove)
        )
        if added or removed:
            items = _items(option, f"--{add}", added), _removed(option, f"--{remove}", removed)
            result.append(Change(option, *items))
    return result
