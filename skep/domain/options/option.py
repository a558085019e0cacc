"""Defines options, and how their values are read, written and checked.

A spec is a tree of structs. A path such as "task.limits.cpu_nano" names a value in it. Paths work
the same way in the maps of stack files and of Docker's API.
"""

from __future__ import annotations

import enum
import functools
import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from skep.domain.base import S, Struct, pairs, replace
from skep.domain.options import dockervalues
from skep.domain.options.values import BadValue
from skep.errors import refuse


def same(value: Any) -> Any:
    """Return the value unchanged."""
    return value


def _fine(_: Any) -> str:
    return ""


class Shape(enum.Enum):
    """The YAML form of a value in a stack file."""

    TEXT = "a text or a number"
    TRUTH = "true or false"
    CHOICE = "one of a few words"
    LIST = "a list of texts"
    ONE_OR_MORE = "a text, or a list of them"
    MAP = "names with values"
    ITEMS = "a list of maps"


@dataclass(frozen=True, kw_only=True)
class Type:
    """The type of an option's value.

    `parse` converts text to a value. It raises BadValue, and returns None for "not set". `write`
    converts a value to its stack-file form. `problem` describes what is wrong with a value, or with
    one item of a list; "" means that it is valid. `to_docker` and `from_docker` convert to and from
    Docker's API. `from_docker` is given any JSON but null; it raises BadValue, and returns None for
    values that mean "not set" in Docker, such as an empty text.

    For lists of structs, `kind` is the struct and `options` are its options; `usual` has defaults
    for required fields. `unsupported` and `ignored` are keys that the compose specification has and
    Skep doesn't. `unsupported` keys are refused, with advice on what to do instead ("" for none);
    `ignored` keys cause a warning that says why they have no effect.
    """

    shape: Shape = Shape.TEXT
    metavar: str = ""
    parse: Callable[[str], Any] = str
    write: Callable[[Any], Any] = same
    choices: Mapping[str, Any] = field(default_factory=dict)
    problem: Callable[[Any], str] = _fine
    to_docker: Callable[[Any], Any] = same
    from_docker: Callable[[Any], Any] = dockervalues.text
    kind: type[Struct] | None = None
    options: tuple[Option, ...] = ()
    usual: Mapping[str, Any] = field(default_factory=dict)
    unsupported: Mapping[str, str] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)


class Flag(NamedTuple):
    """A flag of `service create` and `service update`.

    `short` has its short forms, `help` its help text. `default` describes what happens without the
    flag, if that isn't the default value of the spec. For lists, `service update` has two flags:
    `removal` is the help text of `--NAME-rm`, and `removed` its metavar.
    """

    name: str
    metavar: str = ""
    help: str = ""
    removal: str = ""
    removed: str = ""
    default: str = ""
    short: str = ""


class Option(NamedTuple):
    """An option, with its name in each place.

    `field` is its path in the spec, `key` its path in a service of a stack file, `docker` its path
    in Docker's service spec, and `engine` its path in the request with which Docker's engine
    creates a container. An empty name means that the option doesn't exist there. For items of a
    list, such as mounts, the name of `flag` is the key in a value such as `--mount type=bind,...`.

    `reserved` describes what a value, or one item of a list, gives a task that only admins may
    give; "" if deployers may use it. None: the option is for admins.
    """

    field: str
    type: Type
    key: str = ""
    docker: str = ""
    engine: str = ""
    flag: Flag | None = None
    reserved: Callable[[Any], str] | None = None

    def by(self, *flag: str, **more: str) -> Option:
        """A copy with a flag."""
        return self._replace(flag=Flag(*flag, **more))

    def for_all(self, *, unless: Callable[[Any], str] = _fine) -> Option:
        """A copy that deployers may use, except with values for which `unless` says why not."""
        return self._replace(reserved=unless)


def within(
    field: str, key: str, docker: str, options: Iterable[Option], flag: str = ""
) -> tuple[Option, ...]:
    """Convert the options of a struct to options of the struct that has it in `field`, by adding
    prefixes to their names."""
    return tuple(
        each._replace(
            field=f"{field}.{each.field}",
            key=each.key and f"{key}{each.key}",
            docker=each.docker and f"{docker}{each.docker}",
            flag=each.flag and each.flag._replace(name=f"{flag}{each.flag.name}"),
        )
        for each in options
    )


# ------------------------------------------------------------------------------------------ paths


def value_at(of: Any, path: str) -> Any:
    """The value at a path of a struct; None if a struct on the path is None."""
    if not path:
        return of
    try:
        # Each change of a service reads some 200 values.
        return _getter(path)(of)
    except AttributeError:
        for name in path.split("."):
            of = None if of is None else getattr(of, name)
        return of


_getter = functools.cache(operator.attrgetter)


def with_value(of: S, path: str, value: Any) -> S:
    """A copy of the struct with a new value at a path."""
    name, _, rest = path.partition(".")
    return replace(of, **{name: with_value(getattr(of, name), rest, value) if rest else value})


def put(into: dict[str, Any], path: str, value: Any) -> None:
    """Set a value at a path of nested maps. Missing maps are created."""
    *parents, last = path.split(".")
    for name in parents:
        into = into.setdefault(name, {})
    into[last] = {**into.get(last, {}), **value} if isinstance(value, dict) else value


# ----------------------------------------------------------------------------------- what is said


@functools.cache
def defaults(kind: type[Struct]) -> Mapping[str, Any]:
    """The default value of each field that has one."""
    fields = msgspec.structs.fields(kind)
    return {each.name: each.default for each in fields if each.default is not msgspec.NODEFAULT}


def said(
    of: Struct, options: Iterable[Option], plain: Struct | None = None
) -> Iterator[tuple[Option, Any]]:
    """The options whose values differ from the defaults, or from those of `plain` if it is
    given."""
    usual = defaults(type(of))
    for option in options:
        value = value_at(of, option.field)
        default = value_at(plain, option.field) if plain else usual.get(option.field, msgspec.UNSET)
        if value is not None and value != default:
            yield option, value


def written(of: Struct, options: Iterable[Option], plain: Struct | None = None) -> dict[str, Any]:
    """The stack-file form of a struct."""
    found: dict[str, Any] = {}
    for option, value in said(of, options, plain):
        if option.key:
            put(found, option.key, option.type.write(value))
    return found


def check(of: Struct, options: Iterable[Option], field: str, plain: Struct | None = None) -> None:
    """Validate the values. Raises Rejected with the path of the invalid one."""
    if plain is not None:
        # A spec sets few of its 200 options.
        paths = set(_list_differences(of, plain))
        options = [option for option in options if option.field in paths]
    for option, value in said(of, options, plain):
        where = f"{field}.{option.field}"
        for place, item in _items(option, value):
            if option.type.options:
                check(item, option.type.options, f"{where}{place}")
            if problem := option.type.problem(item):
                raise refuse(f"{where}{place}", problem)


def _list_differences(struct: Struct, plain: Struct | None) -> Iterator[str]:
    """Yield the paths of all values that differ from those of `plain`, including structs."""
    for name in struct.__struct_fields__:
        value, default = getattr(struct, name), getattr(plain, name, None)
        if value != default:
            yield name
            if isinstance(value, Struct):
                yield from (f"{name}.{path}" for path in _list_differences(value, default))


def _items(option: Option, value: Any) -> Iterator[tuple[str, Any]]:
    """The items of a list, each with its suffix to the list's path; other values as they are."""
    if option.type.shape in (Shape.TEXT, Shape.TRUTH, Shape.CHOICE):
        yield "", value
        return
    for number, item in enumerate(value):
        is_pair = isinstance(item, tuple) and item[0]
        yield f".{item[0][:80]}" if is_pair else f"[{number}]", item


def reserved(
    of: Struct, options: Iterable[Option], plain: Struct | None = None
) -> Iterator[tuple[str, str]]:
    """The values that only admins may set: the path of each, and a description. Fields without an
    option are among them, so that nothing is allowed by an oversight."""
    rows: defaultdict[str, list[Option]] = defaultdict(list)
    for option in options:
        rows[option.field].append(option)
    for name, value in _changed(of, plain):
        for option in rows[name] or [Option(name, Type())]:
            if option.reserved is None:
                yield name, f"the option {option.key or option.field!r}"
                continue
            if option.reserved is _fine and _has_only_open_fields(option.type):
                continue  # A range of ports has thousands of items.
            for place, item in _items(option, value):
                if isinstance(item, Struct):
                    for path, what in reserved(item, option.type.options):
                        yield f"{name}{place}.{path}", what
                if what := option.reserved(item):
                    yield f"{name}{place}", what


def _has_only_open_fields(of: Type) -> bool:
    """Whether this is a list of structs in which deployers may set every field to any value."""
    return (
        of.kind is not None
        and {option.field for option in of.options} == set(of.kind.__struct_fields__)
        and all(option.reserved is _fine and option.type.kind is None for option in of.options)
    )


def _changed(of: Struct, plain: Struct | None) -> Iterator[tuple[str, Any]]:
    """The values that differ from the defaults, or from those of `plain`, with their paths."""
    usual = defaults(type(of))
    for name in of.__struct_fields__:
        value, default = getattr(of, name), getattr(plain, name, usual.get(name, msgspec.UNSET))
        if value == default:
            continue
        if isinstance(value, Struct):
            inner = default if isinstance(default, Struct) else None
            yield from ((f"{name}.{path}", each) for path, each in _changed(value, inner))
        elif value is not None:
            yield name, value


# ------------------------------------------------------------------------------------ Docker's API


def to_docker(of: Struct, options: Iterable[Option], *, shows_all: bool = True) -> dict[str, Any]:
    """Convert a struct to Docker's form. Default values are left out unless `shows_all` is set."""
    found: dict[str, Any] = {}
    chosen = (
        ((each, value_at(of, each.field)) for each in options) if shows_all else said(of, options)
    )
    for option, value in chosen:
        if option.docker:
            put(found, option.docker, option.type.to_docker(value))
    return found


def from_docker(data: Any, options: Iterable[Option]) -> dict[str, Any]:
    """Read Docker's form of a struct, by field. Names are case-insensitive, as in Docker's
    daemon. Raises BadValue with the path of the invalid value."""
    found = {}
    for option in options:
        value = find(dockervalues.record(data), option.docker) if option.docker else None
        if value is not None:
            with dockervalues.within(option.docker):
                value = option.type.from_docker(value)
        if value is not None:
            found[option.field] = value
    return found


def find(data: Any, path: str) -> Any:
    """The value at a path of Docker's names; None if there is none."""
    for name in path.split("."):
        if not isinstance(data, Mapping):
            return None
        if name in data:
            data = data[name]
        else:
            lower = name.lower()
            data = next((value for key, value in data.items() if key.lower() == lower), None)
    return data


# -------------------------------------------------------------------------------- lists of structs


def items(kind: type[Struct], options: tuple[Option, ...], **changes: Any) -> Type:
    """The type of a list of structs."""

    def from_data(data: Any) -> tuple[Struct, ...]:
        found = []
        for number, each in enumerate(dockervalues.array(data)):
            with dockervalues.within(f"[{number}]"):
                found.append(made(of, from_docker(each, options)))
        return tuple(found)

    usual: dict[str, Any] = {
        "write": lambda value: [written(each, options) for each in value],
        "to_docker": lambda value: [to_docker(each, options, shows_all=False) for each in value],
        "from_docker": from_data,
    }
    of = Type(shape=Shape.ITEMS, kind=kind, options=options, **usual | changes)
    return of


def made(of: Type, found: Mapping[str, Any]) -> Struct:
    """Create the struct from these values. Raises BadValue if one is missing or invalid."""
    assert of.kind is not None
    values = {**of.usual, **found}
    for option in of.options:
        if values.get(option.field, "") == "" and option.field not in defaults(of.kind):
            name = option.flag.name if option.flag else option.key or option.docker
            raise BadValue(f"'{name}' is missing")
    struct = of.kind(**values)
    if problem := of.problem(struct):
        raise BadValue(problem)
    return struct


def read_parts(of: Type, text: str) -> Any:
    """Parse a struct from text such as "type=bind,source=/srv,target=/data". Raises BadValue."""
    rows = {
        name: each
        for each in of.options
        if each.flag
        for name in (each.flag.name, *each.flag.short.split())
    }
    found: dict[str, Any] = {}
    for part in text.split(","):
        name, sign, value = part.partition("=")
        if name not in rows:
            raise BadValue(f"'{part}' is not understood; known are {', '.join(rows)}")
        option = rows[name]
        before = found.get(option.field)
        if option.type.shape is Shape.MAP:
            key, _, value = value.partition("=")
            found[option.field] = pairs((*(before or ()), (key, value)))
        elif option.type.shape is Shape.LIST:
            if not value:
                raise BadValue(f"'{part}' has no value")
            found[option.field] = tuple(dict.fromkeys((*(before or ()), value)))
        elif before is not None:
            raise BadValue(f"'{name}' is given twice")
        else:
            is_alone = option.type.shape is Shape.TRUTH and not sign
            found[option.field] = True if is_alone else option.type.parse(value)
    return made(of, found)


def parts_text(of: Struct, options: Iterable[Option]) -> str:
    """The text of a struct for `read_parts`."""
    found = []
    for option, value in said(of, options):
        if option.flag is None:
            continue
        name = option.flag.name
        if option.type.shape is Shape.MAP:
            found += [f"{name}={key}={text}" if text else f"{name}={key}" for key, text in value]
        elif option.type.shape is Shape.LIST:
            found += [f"{name}={text}" for text in value]
        else:
            found.append(name if value is True else f"{name}={option.type.write(value)}")
    return ",".join(found)
