"""Compares two specs, using stack file keys as field names. Performs no I/O."""

from __future__ import annotations

import functools
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from skep.domain.base import replace
from skep.domain.confidential import REDACTED, conceal, find_placeholder
from skep.domain.options.affinity import format_rules
from skep.domain.options.hooks import STEPS
from skep.domain.options.items import CONFIGS, NETWORKS
from skep.domain.options.option import Option, format_key_values, to_stack_file, value_at
from skep.domain.options.ports import format_port
from skep.domain.options.service import CONTAINER_ONLY, DEFAULT_SPEC, SERVICE
from skep.domain.spec.hooks import Hook
from skep.domain.spec.probes import HTTP, TCP
from skep.domain.spec.service import Balance, Fencing, NetworkUse, Port, ServiceSpec, StackSpec
from skep.domain.spec.storage import FileReference
from skep.explain.mounts import describe_mount
from skep.explain.text import join_names

_TESTS = tuple(f"task.run.{name}.test" for name in ("health", "ready", "leader", "safe_to_stop"))
# Maximum number of field names in a summary, so that it fits in a table row.
SUMMARY_LIMIT = 4
# Shown where a spec uses the image's value.
IMAGE_DEFAULT = "image default"
HIDDEN_VALUES = "values that only users who can change the stack may read were not compared"

Field = tuple[str, str]


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A changed field, by its path in a stack file. None means "not set"."""

    field: str
    old: str | None
    new: str | None


def release_changes(old: ServiceSpec, new: ServiceSpec) -> list[Change]:
    """Return the differences between two revisions, which do not include the replica count."""
    return changes(replace(old, replicas=new.replicas), new)


def changes(old: ServiceSpec, new: ServiceSpec) -> list[Change]:
    """Return the changed fields, in stack file order."""
    before, after = dict(_fields(old)), dict(_fields(new))
    # A removed field is listed after its predecessor in the old spec, not at the end.
    following: dict[str | None, list[str]] = {}
    neighbor = None
    for name in before:
        if name in after:
            neighbor = name
        else:
            following.setdefault(neighbor, []).append(name)
    names = following.get(None, [])
    for name in after:
        names += (name, *following.get(name, ()))
    return [
        Change(field=name, old=before.get(name), new=after.get(name))
        for name in names
        if before.get(name) != after.get(name)
    ]


def conceal_changes(
    field_changes: Sequence[Change], old: ServiceSpec, new: ServiceSpec
) -> list[Change]:
    """Return the changes between two specs with placeholders for their confidential values."""
    before, after = dict(_fields(conceal(old))), dict(_fields(conceal(new)))
    return [
        Change(
            field=change.field,
            old=change.old and before.get(change.field, REDACTED),
            new=change.new and after.get(change.field, REDACTED),
        )
        for change in field_changes
    ]


def summary(field_changes: Sequence[Change]) -> str:
    """Return the distinct top-level names of the changed fields, separated by commas."""
    names = list(dict.fromkeys(_top_level_name(change.field) for change in field_changes))
    return join_names(names, SUMMARY_LIMIT)


def _top_level_name(field: str) -> str:
    first, _, rest = field.partition(".")
    return rest.partition(".")[0] if first == "deploy" else first


def lines(field_changes: Sequence[Change]) -> Iterator[str]:
    """Yield diff lines, with "-" for each old value and "+" for each new value."""
    for change in field_changes:
        for mark, value in (("-", change.old), ("+", change.new)):
            if value is not None:
                yield f"{mark} {change.field}: {value}"


def list_caveats(specs: Iterable[ServiceSpec]) -> list[str]:
    """Return a note for a comparison of specs, if some of their values are hidden."""
    return [HIDDEN_VALUES] if any(map(find_placeholder, specs)) else []


# --------------------------------------------------------------------------------- fields


def _fields(spec: ServiceSpec) -> Iterator[Field]:
    if spec.task.run.image_digest:
        yield "image digest", spec.task.run.image_digest
    if spec.task.run.image_architectures:
        yield "image architectures", ", ".join(spec.task.run.image_architectures)
    yield from _format_options(spec, SERVICE)
    if spec.fencing is Fencing.KEEP:
        yield "x-on-disconnect", "keep"
    if spec.backup is not None and spec.backup.is_disabled:
        yield "x-backup", "false"
    yield "x-engine", spec.task.engine
    if spec.task.force_update:
        yield "force", f"{spec.task.force_update} times"


def container_fields(spec: ServiceSpec) -> Iterator[Field]:
    """Return the container-only fields that differ from their defaults."""
    options = (option for option in SERVICE if option.field.startswith(CONTAINER_ONLY))
    return _format_options(
        spec, (o for o in options if value_at(spec, o.field) != value_at(DEFAULT_SPEC, o.field))
    )


def backup_fields(spec: ServiceSpec) -> Iterator[Field]:
    """Return the settings of `x-backup`."""
    return (field for field in _fields(spec) if field[0].startswith("x-backup"))


def _format_options(spec: ServiceSpec, options: Iterable[Option]) -> Iterator[Field]:
    """Yield a spec's settings, including defaults but omitting empty and disabled settings."""
    for option in options:
        value = value_at(spec, option.field)
        is_off = value is False and value_at(DEFAULT_SPEC, option.field) is False
        is_empty = value in (None, "", ()) or (value == 0 and ".keep." in option.field)
        if option.field in _TESTS:
            yield from _format_test(option, value)
        elif option.key and not is_empty and not is_off:
            formatter = _FORMATTERS.get(option.field)
            yield from (
                formatter(value) if formatter else _flatten(option.key, option.type.write(value))
            )


def _flatten(path: str, value: Any) -> Iterator[Field]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(f"{path}.{name}", inner)
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for number, item in enumerate(value):
            yield from _flatten(f"{path}[{number}]", item)
    elif isinstance(value, list):
        yield path, ", ".join(map(str, value))
    elif isinstance(value, float):
        yield path, f"{value:g}"
    else:
        yield path, str(value).lower() if isinstance(value, bool) else str(value)


def _ports(ports: tuple[Port, ...]) -> Iterator[Field]:
    texts = []
    for port in ports:
        name = f" ({port.name})" if port.name else ""
        is_default = port.balance is Balance.ROUND_ROBIN
        texts.append(
            f"{format_port(port)}{name}{'' if is_default else f' by {port.balance.value}'}"
        )
    yield "ports", ", ".join(texts)


def _networks(uses: tuple[NetworkUse, ...]) -> Iterator[Field]:
    for use in uses:
        names = f"as {', '.join(use.aliases)}" if use.aliases else "attached"
        more = format_key_values(replace(use, aliases=()), NETWORKS.options).partition(",")[2]
        names += f", at {use.address}" if use.address else ""
        yield f"networks.{use.network}", f"{names}, {more}" if more else names


def _files(kind: str, uses: tuple[FileReference, ...]) -> Iterator[Field]:
    for use in uses:
        # Include the ID, because the name may now refer to a different object.
        version = f" ({use.id})" if use.id else ""
        if use.is_mounted:
            text = format_key_values(replace(use, target=use.target or use.name), CONFIGS.options)
            yield f"{kind}.{use.target or use.name}", f"{text}{version}"
        else:
            yield f"{kind}.{use.target} (variable)", f"source={use.name}{version}"


def _hooks(kind: str, hooks: tuple[Hook, ...]) -> Iterator[Field]:
    for number, hook in enumerate(hooks):
        options = to_stack_file(replace(hook, command=()), STEPS.options)
        yield f"{kind}[{number}]", shlex.join(hook.command) or IMAGE_DEFAULT
        yield from _flatten(f"{kind}[{number}]", options)


def _format_test(option: Option, test: tuple[str, ...] | None) -> Iterator[Field]:
    """Yield a check's test if it belongs under the option's key. An empty test is the image's."""
    if test is None:
        return
    written = option.type.write(test) if test else IMAGE_DEFAULT
    if option.key.endswith(".test"):
        if written is not None:
            yield option.key, health_test(test)
    elif test and written is not None:
        yield option.key, written


def health_test(test: tuple[str, ...]) -> str:
    """Format a check's command or built-in probe."""
    kind, *words = test or (IMAGE_DEFAULT,)
    if kind in (HTTP, TCP):
        return f"{'GET' if kind == HTTP else 'TCP port'} {words[0]}"
    return words[0] if kind == "CMD-SHELL" else shlex.join(words) or kind


_FORMATTERS: Mapping[str, Callable[[Any], Iterable[Field]]] = {
    "task.run.command": lambda words: [("entrypoint", shlex.join(words))],
    "has_members": lambda _: [("x-members", "true")],
    "task.run.args": lambda words: [("command", shlex.join(words))],
    **{
        f"task.run.{kind}": functools.partial(_hooks, kind)
        for kind in ("pre_start", "post_start", "pre_stop")
    },
    "task.run.mounts": lambda mounts: [
        (f"volumes.{at.target}", describe_mount(at)) for at in mounts
    ],
    "task.run.configs": functools.partial(_files, "configs"),
    "task.run.secrets": functools.partial(_files, "secrets"),
    "task.networks": _networks,
    "task.placement.preferences": lambda texts: [
        ("deploy.placement.preferences", ", ".join(f"spread={text}" for text in texts))
    ],
    "task.placement.affinity": lambda rules: [("deploy.placement.x-affinity", format_rules(rules))],
    "ports": _ports,
}


def stack_changes(old: StackSpec, new: StackSpec) -> dict[str, list[Change] | str]:
    """Map each changed service to its field changes, or to "added" or "removed"."""
    before = {spec.name: spec for spec in old.services}
    by_service: dict[str, list[Change] | str] = {}
    for spec in new.services:
        old_spec = before.pop(spec.name, None)
        service_changes = "added" if old_spec is None else changes(old_spec, spec)
        if service_changes:
            by_service[spec.name] = service_changes
    return by_service | dict.fromkeys(before, "removed")
