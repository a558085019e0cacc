"""Generates arbitrary domain objects from their type annotations."""

from __future__ import annotations

import enum
import functools
import inspect
import types
import typing
from collections.abc import Callable
from random import Random
from types import ModuleType
from typing import Any

import msgspec
from hypothesis import strategies as st

from skep.domain import identity, mesh, principal
from skep.domain import logs as retained_logs
from skep.domain.base import NodeId, Pairs, Struct, pairs, unwrap_type
from skep.domain.messages import (
    attach,
    autolock,
    backup_policy,
    backups,
    calls,
    catalog,
    checklist,
    control,
    destinations,
    endpoints,
    execution,
    failover,
    files,
    history,
    images,
    joining,
    livemetrics,
    logs,
    managers,
    netproxy_errors,
    oneoffs,
    paths,
    peers,
    planning,
    preflight,
    restores,
    session,
    sleep,
    tables,
)
from skep.domain.messages import git as gitmessages
from skep.domain.rows import (
    analysis,
    auto_updates,
    busy_stops,
    copies,
    datapaths,
    devices,
    domains,
    git,
    handovers,
    holds,
    image_checks,
    instances,
    ledger,
    listening,
    moves,
    nodes,
    notifications,
    objects,
    operations,
    outages,
    pool,
    positions,
    problems,
    rebalance,
    recovery,
    routes,
    shipments,
    stacks,
    stop_checks,
    updates,
    upgrades,
    users,
)
from skep.domain.rows import autoscale as autoscalerows
from skep.domain.rows import backups as backuprows
from skep.domain.rows import canary as canaryrows
from skep.domain.rows import images as imagerows
from skep.domain.rows import oneoffs as oneoffrows
from skep.domain.rows import reboots as rebootsrows
from skep.domain.rows import releases as releaserows
from skep.domain.rows import restores as restorerows
from skep.domain.rows import sleep as sleeprows
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.spec import (
    auto_update,
    autoscale,
    canary,
    container,
    hooks,
    jobs,
    order,
    preview,
    rules,
    service,
    stopping,
    storage,
)
from skep.domain.spec import backups as backupspecs

MODULES = (
    principal,
    image_checks,
    git,
    gitmessages,
    netproxy_errors,
    rebootsrows,
    releaserows,
    upgrades,
    operations,
    rebalance,
    busy_stops,
    routes,
    copies,
    datapaths,
    devices,
    domains,
    instances,
    ledger,
    mesh,
    retained_logs,
    preflight,
    planning,
    tables,
    hooks,
    order,
    updates,
    service,
    pool,
    positions,
    problems,
    container,
    stopping,
    storage,
    objects,
    shipments,
    stacks,
    nodes,
    notifications,
    logs,
    session,
    endpoints,
    control,
    calls,
    files,
    images,
    imagerows,
    control,
    jobs,
    joining,
    managers,
    execution,
    history,
    livemetrics,
    analysis,
    attach,
    managers,
    users,
    rules,
    preview,
    autolock,
    oneoffs,
    oneoffrows,
    restores,
    restorerows,
    backup_policy,
    backups,
    backuprows,
    backupspecs,
    catalog,
    checklist,
    failover,
    destinations,
    handovers,
    listening,
    outages,
    stop_checks,
    holds,
    moves,
    peers,
    recovery,
    paths,
    auto_update,
    auto_updates,
    autoscale,
    autoscalerows,
    canary,
    canaryrows,
    sleep,
    sleeprows,
)
BYTES_LIMIT = 20
# Edge cases that are most likely to expose bugs. Generated text covers all of Unicode except
# surrogates, which UTF-8 cannot encode.
INTEGERS = (0, 1, -1, 2**31, 2**32, 2**63 - 1, -(2**63))
FLOATS = (0.0, -0.0, 0.1, -1.5, 1e300, 5e-324, float("inf"), float("-inf"))
TEXTS = ("", "a", "0", " ", "\0", "\n", "é", "\ufffe", "\U0010ffff")
SURROGATES = range(0xD800, 0xE000)


def all_structs() -> list[type[Struct]]:
    """Return all domain struct types, sorted by name."""
    structs = {kind for module in MODULES for kind in _structs_in(module)}
    structs.add(identity.IssuedIdentity)
    return sorted(structs - {objects.Object}, key=lambda kind: kind.__name__)


def _structs_in(module: ModuleType) -> list[type[Struct]]:
    return [
        member
        for _, member in inspect.getmembers(module, inspect.isclass)
        if issubclass(member, Struct)
        and member is not Struct
        and member.__module__ == module.__name__
    ]


def minimal_instance(kind: type[Struct]) -> Struct:
    """Return an instance with only its required fields set."""
    samples: dict[Any, Any] = {int: 0, bool: False, float: 0.0, str: "", bytes: b""}
    values: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        if field.required:
            field_type = unwrap_type(field.type)
            if isinstance(field_type, type) and issubclass(field_type, Struct):
                values[field.name] = minimal_instance(field_type)
            elif isinstance(field_type, type) and issubclass(field_type, enum.Enum):
                values[field.name] = next(iter(field_type))
            else:
                values[field.name] = samples.get(field_type, ())
    return kind(**values)


@functools.cache
def any_of(kind: type[Struct]) -> st.SearchStrategy[Any]:
    """Return a strategy for arbitrary valid instances of a type, in canonical form.

    Hypothesis draws only a seed and a maximum list length, because drawing each value would take a
    hundred times as long.
    """
    maker = _maker(kind)
    return st.builds(
        lambda limit, seed: maker(Random(seed), limit), st.integers(0, 3), st.integers(0, 2**64)
    )


def random_instance(kind: type[Struct], rng: Random) -> Any:
    """Return a random instance of a type, with lists of up to three elements."""
    return _maker(kind)(rng, rng.randint(0, 3))


Maker = Callable[[Random, int], Any]


@functools.cache
def _maker(annotation: Any) -> Maker:
    """Return a function that generates a value of this type from an RNG and a list length limit."""
    if typing.get_origin(annotation) is typing.Annotated:
        return _maker(annotation.__origin__)
    if annotation == Pairs:
        return lambda rng, limit: pairs(
            (_text(rng, limit), _text(rng, limit)) for _ in range(rng.randint(0, limit))
        )
    while hasattr(annotation, "__supertype__"):
        annotation = annotation.__supertype__
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        choices = [_maker(arg) for arg in typing.get_args(annotation)]
        return lambda rng, limit: rng.choice(choices)(rng, limit)
    if typing.get_origin(annotation) is tuple:
        inner, dots = typing.get_args(annotation)
        assert dots is Ellipsis, annotation
        # Types can be recursive, so resolve the element type lazily and reduce the limit.
        return lambda rng, limit: tuple(
            _maker(inner)(rng, limit - 1) for _ in range(rng.randint(0, limit))
        )
    return _simple(annotation)


def _simple(annotation: Any) -> Maker:
    simple: dict[Any, Maker] = {
        type(None): lambda _rng, _limit: None,
        bool: lambda rng, _: rng.random() < 0.5,
        int: lambda rng, _: rng.choice((*INTEGERS, rng.randrange(-(2**63), 2**63))),
        float: lambda rng, _: rng.choice((*FLOATS, rng.uniform(-1e9, 1e9))),
        str: _text,
        bytes: lambda rng, _: rng.randbytes(rng.randint(0, BYTES_LIMIT)),
    }
    if annotation in simple:
        return simple[annotation]
    if issubclass(annotation, enum.Enum):
        members = list(annotation)
        return lambda rng, _: rng.choice(members)
    assert issubclass(annotation, Struct), annotation
    fields = [(field.name, _maker(field.type)) for field in msgspec.structs.fields(annotation)]
    return lambda rng, limit: annotation(**{name: make(rng, limit) for name, make in fields})


def _text(rng: Random, limit: int) -> str:
    code_point = rng.randrange(0x110000)
    return "".join(
        rng.choice((*TEXTS, "a" if code_point in SURROGATES else chr(code_point)))
        for _ in range(rng.randint(0, limit))
    )


def make_node(name: str, address: str, plane: str = "kernel", **fields: Any) -> Node:
    description = NodeDescription(hostname=name, address=address, plane=plane, **fields)
    return Node(id=NodeId(name), name=name, role=NodeRole.WORKER, description=description)
