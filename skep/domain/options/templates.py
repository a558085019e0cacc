"""Templates in a service's spec, such as `{{.Task.Address}}`, as Docker Swarm writes them.

Only what a task may need to know is there: fields, `index` on labels, `vip` for the virtual address
of a service (which Docker doesn't have, since its containers can always ask a name server), `if`
and `eq`, and string literals (`{{"{{"}}` is how two braces are written). What is unknown is refused
with the whole list of what is known, so that a typing error never reaches a running task as an
empty string.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from skep.domain.base import Pairs, Struct, encode, lookup, pairs, replace
from skep.domain.options.option import value_at, with_value
from skep.domain.options.template_budget import (
    FILES_LIMIT,
    NAME_LIMIT,
    SPEC_LIMIT,
    TOKEN_COST,
    TemplateBudget,
)
from skep.domain.options.template_parser import (
    BadTemplate,
    Branch,
    Call,
    Field,
    Part,
    Value,
    calls_in,
    parse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec, ServiceSpec
from skep.domain.spec.storage import Mount
from skep.errors import Rejected


class TemplateValues(Struct, frozen=True, kw_only=True):
    """The values that templates of one task may name. `vips` are the virtual addresses of services,
    by the names that `wanted_vips` found."""

    task_id: str = "task"
    task_name: str = "service.1.task"
    task_slot: str = "1"
    task_address: str = "127.0.0.1"
    node_id: str = "node"
    node_hostname: str = "node"
    node_address: str = "127.0.0.1"
    node_os: str = "linux"
    node_arch: str = "x86_64"
    node_router: str = "/run/skep-attach.router"
    service_id: str = "service"
    service_name: str = "service"
    service_labels: Pairs = ()
    stack_name: str = ""
    vips: Pairs = ()


FIELDS: dict[str, Callable[[TemplateValues], str]] = {
    ".Node.Address": lambda v: v.node_address,
    ".Node.Hostname": lambda v: v.node_hostname,
    ".Node.ID": lambda v: v.node_id,
    ".Node.Platform.Architecture": lambda v: v.node_arch,
    ".Node.Platform.OS": lambda v: v.node_os,
    ".Node.Router": lambda v: v.node_router,
    ".Service.ID": lambda v: v.service_id,
    ".Service.Name": lambda v: v.service_name,
    ".Stack.Name": lambda v: v.stack_name,
    ".Task.Address": lambda v: v.task_address,
    ".Task.ID": lambda v: v.task_id,
    ".Task.Name": lambda v: v.task_name,
    ".Task.Slot": lambda v: v.task_slot,
}
_NEVER_EMPTY = frozenset((".Service.ID", ".Service.Name", ".Task.ID", ".Task.Name", ".Task.Slot"))
LABELS = ".Service.Labels"
KNOWN = (
    ", ".join("{{" + name + "}}" for name in FIELDS)
    + ', {{.Service.Labels.KEY}}, {{index .Service.Labels "KEY"}}, {{if}}, eq'
)
# Stands for every virtual address where only the form of templates is looked at.
_ANY_VIP = "127.0.0.1"

# Those of specs, and those of files, for which a task's networks are not asked.
_IN_SPECS = ("vip",)
_IN_FILES = ("env", "config", "secret")

# The fields of a RunSpec that may hold templates.
TEMPLATED = (
    *("command", "args", "env", "health.test", "mounts", "working_dir"),
    *("container.hostname", "container.labels", "container.extra_hosts"),
    *("pre_start", "post_start", "pre_stop"),
)

Change = Callable[[str, str], str]
"""A change of a text, which gets its path as well."""

Lookup = Callable[[str, str], str]
"""A function of files: it returns the value of a variable, or the content of a file."""


def expand(
    text: str, values: TemplateValues, field: str, budget: TemplateBudget | None = None
) -> str:
    """The text with its templates replaced; raises Rejected for a template that isn't known, for a
    service whose virtual address isn't among the values, and if the `budget` is exceeded. By
    default the text has the budget of a whole spec."""
    if "{{" not in text:
        return text
    budget = budget or TemplateBudget(SPEC_LIMIT)
    return _Scope(values, field, budget).joined(_parse(text, field, budget))


def expand_name(text: str, values: TemplateValues) -> str:
    """Expand a hostname or the source of a mount, at a cost that managers can afford for each task.
    Raises Rejected like `expand`."""
    return _Scope(values, "name", TemplateBudget(NAME_LIMIT)).joined(_parse_name(text))


def _parse_name(text: str) -> tuple[Part, ...]:
    return (_parse_cached if len(text) <= _CACHED_LENGTH else _parse)(text, "name")


def may_become(text: str, result: str, *, is_prefix: bool = False) -> bool:
    """Whether `result` may be what the text is with its templates replaced, whatever they stand
    for, or with `is_prefix` the beginning of that."""
    if "{{" not in text:
        return text.startswith(result) if is_prefix else text == result
    try:
        parts = _parse_name(text)
    except Rejected:
        return True
    return len(result) in _ends(parts, result, {0}, is_prefix=is_prefix)


def _ends(parts: Iterable[Part], result: str, places: set[int], *, is_prefix: bool) -> set[int]:
    """Where in `result` parts may end that begin at one of `places`. A set of places, and no
    regular expression: that could take for ever."""
    for part in parts:
        if isinstance(part, Branch):
            places = _ends(part.then, result, places, is_prefix=is_prefix) | _ends(
                part.otherwise, result, places, is_prefix=is_prefix
            )
        elif not isinstance(part, str):
            least = int(isinstance(part, Field) and part.path in _NEVER_EMPTY)
            places = set(range(min(places) + least, len(result) + 1)) if places else places
        else:
            after = {place + len(part) for place in places if result.startswith(part, place)}
            if is_prefix and any(part.startswith(result[place:]) for place in places):
                after.add(len(result))
            places = after
    return places


def expand_file(
    text: str, values: TemplateValues, look_up: Lookup, field: str, budget: TemplateBudget
) -> str:
    """The same for the content of a config or a secret, which may also call `env`, `config` and
    `secret`; `look_up` is asked for what they name. All files of a task share one `budget`."""
    return _Scope(values, field, budget, look_up).joined(_parse(text, field, budget, _IN_FILES))


def check_file(text: str, field: str) -> None:
    """Raise Rejected for templates in the content of a file that would be refused on any node."""
    _parse(text, field, TemplateBudget(FILES_LIMIT), _IN_FILES)


def _parse(
    text: str,
    field: str,
    budget: TemplateBudget | None = None,
    functions: tuple[str, ...] = _IN_SPECS,
) -> tuple[Part, ...]:
    charge = functools.partial((budget or TemplateBudget(SPEC_LIMIT)).spend, TOKEN_COST, field)
    try:
        return parse(text, functools.partial(_is_known, functions), charge)
    except BadTemplate as error:
        if error.is_open:
            raise Rejected(
                f'{field}: "{error}" opens a template and does not close it; '
                'write {{"{{"}} for two braces',
                field=field,
            ) from None
        calls = "".join(f', {{{{{name} "NAME"}}}}' for name in functions)
        raise Rejected(
            f"{field}: unknown template {error}; known are {KNOWN}{calls}; "
            'write {{"{{"}} for two braces that are not a template',
            field=field,
        ) from None


_CACHED_LENGTH = 1024
_parse_cached = functools.lru_cache(maxsize=4096)(_parse)


def _is_known(functions: tuple[str, ...], value: Value) -> bool:
    if isinstance(value, str):
        return True
    if isinstance(value, Field):
        return value.path in FIELDS or _label_in(value.path) is not None
    names = [argument for argument in value.arguments if isinstance(argument, str) and argument]
    if value.function == "index":
        return value.arguments == (Field(LABELS), *names) and len(names) == 1
    if value.function == "eq":
        are_known = (_is_known(functions, argument) for argument in value.arguments)
        return len(value.arguments) > 1 and all(are_known)
    return value.function in functions and len(value.arguments) == len(names) == 1


def _label_in(path: str) -> str | None:
    """The label that a field such as ".Service.Labels.tier" names."""
    key = path.removeprefix(LABELS + ".")
    return key if key != path and key.isidentifier() else None


class _Scope(NamedTuple):
    """The source of templates' values, and the field of a spec that has the templates."""

    values: TemplateValues
    field: str
    budget: TemplateBudget
    look_up: Lookup | None = None

    def joined(self, parts: Iterable[Part]) -> str:
        """The parts as one text, with what the templates stand for."""
        found: list[str] = []
        for part in parts:
            if isinstance(part, Branch):
                chosen = part.then if self._is_true(part.condition) else part.otherwise
                found.append(self.joined(chosen))
            else:
                found.append(self._text(part))
        return "".join(found)

    def _is_true(self, value: Value) -> bool:
        text = self._text(value)
        is_truth = isinstance(value, Call) and value.function == "eq"
        return text == "true" if is_truth else bool(text)

    def _text(self, value: Value) -> str:
        if isinstance(value, str):
            return value
        if isinstance(value, Call):
            text = self._result(value.function, value.arguments)
        elif (label := _label_in(value.path)) is None:
            text = FIELDS[value.path](self.values)
        else:
            text = lookup(self.values.service_labels, label) or ""
        self.budget.spend(len(text), self.field)
        return text

    def _result(self, function: str, arguments: tuple[Value, ...]) -> str:
        if function == "eq":
            first, *others = map(self._text, arguments)
            return "true" if first in others else "false"
        name = self._text(arguments[-1])
        if function == "index":
            return lookup(self.values.service_labels, name) or ""
        if function == "vip":
            return self._vip(name)
        assert self.look_up is not None, function
        return self.look_up(function, name)

    def _vip(self, name: str) -> str:
        found = lookup(self.values.vips, name)
        if found is None:
            raise Rejected(
                f"{self.field}: there is no virtual address for '{name}': none of this task's "
                "networks has a service of that name in mode vip; ask 'skep network why' what the "
                "name stands for",
                field=self.field,
            )
        return found


def with_texts(run: RunSpec, change: Change, fields: Iterable[str] = TEMPLATED) -> RunSpec:
    """The spec with every text in these fields changed. `change` gets a text, and its path."""
    for field in fields:
        value = value_at(run, field)
        if value:
            run = with_value(run, field, _changed(value, change, field))
    return run


def _changed(value: Any, change: Change, field: str) -> Any:
    """The value with every text in it changed; the names of named values stay."""
    if isinstance(value, str):
        return change(value, field)
    if isinstance(value, Mount):
        # As in Swarm, what a volume is made with may hold templates, too.
        names = ("source", "target", "labels", "driver_options")
        return replace(value, **{at: _changed(getattr(value, at), change, field) for at in names})
    if isinstance(value, Hook):
        return replace(
            value,
            command=_changed(value.command, change, f"{field}.command"),
            env=_changed(value.env, change, f"{field}.env"),
            working_dir=_changed(value.working_dir, change, f"{field}.working_dir"),
        )
    return tuple(
        (item[0], change(item[1], f"{field}.{item[0]}"))
        if isinstance(item, tuple)
        else _changed(item, change, f"{field}[{number}]")
        for number, item in enumerate(value)
    )


def expand_run(run: RunSpec, values: TemplateValues, field: str = "spec.task.run") -> RunSpec:
    """The spec with its templates replaced. Raises Rejected for an unknown template, and if all
    of them together produce too much."""
    budget = TemplateBudget(SPEC_LIMIT)
    return with_texts(run, lambda text, at: expand(text, values, f"{field}.{at}", budget))


def wanted_vips(run: RunSpec, field: str = "spec.task.run") -> tuple[str, ...]:
    """The services whose virtual addresses `expand_run` needs, by the names that the templates have
    for them, each once. Raises Rejected for a template that isn't closed."""
    found: dict[str, None] = {}
    budget = TemplateBudget(SPEC_LIMIT)

    def note(text: str, _: str) -> str:
        for call in calls_in(_parse(text, field, budget)) if "{{" in text else ():
            if call.function == "vip":
                found[str(call.arguments[0])] = None
        return text

    with_texts(run, note)
    return tuple(found)


def check_templates(run: RunSpec, field: str = "spec.task.run", labels: Pairs = ()) -> None:
    """Raise Rejected for templates that would be refused on any node. `labels` are the
    service's."""
    if b"{{" not in encode(run):
        return
    any_vips = pairs((name, _ANY_VIP) for name in _names_in(run))
    expand_run(run, TemplateValues(service_labels=labels, vips=any_vips), field)


def _names_in(run: RunSpec) -> tuple[str, ...]:
    try:
        return wanted_vips(run)
    except Rejected:
        # Expanding reports the error with its place.
        return ()


def set_hostname(spec: ServiceSpec, task: Task, node: Node | None, stack: str) -> str:
    """The hostname that a service sets for a task's container on this node, with its templates
    replaced; "" if it sets none, or if the result has characters that no hostname has."""
    hostname = spec.task.run.container.hostname
    if "{{" not in hostname:
        return hostname
    if node is None:
        return ""
    values = TemplateValues(
        task_id=task.id,
        task_name=task.full_name,
        task_slot=task.slot_name,
        task_address=task.address,
        node_id=node.id,
        node_hostname=node.description.hostname,
        node_address=node.description.address,
        node_os=node.description.os,
        node_arch=node.description.arch,
        service_id=task.service_id,
        service_name=task.service_name,
        service_labels=spec.labels,
        stack_name=stack,
    )
    try:
        hostname = expand_name(hostname, values)
    except Rejected:
        # It has a virtual address, which only the node knows, or is too long to be a hostname.
        return ""
    return hostname if re.fullmatch(r"[A-Za-z0-9_.-]*", hostname) else ""
