"""Previews: a stack beside the one of its files, to look at a change before it is released.

A preview has its own name, so that most of it is apart by itself. What the files name or number for
the whole cluster is changed here. Managers isolate or reject everything else that reaches outside
the stack: see `skep.manager.stacks.core.previews`.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Collection, Sequence

from skep.domain.base import Pairs, pairs, replace
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.spec.routing import LABEL_PREFIX
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, SecretSpec
from skep.stackfile.build import ImageBuild
from skep.stackfile.stack import Reading, ReadStack, StackText, name_of, read

VARIABLE = "SKEP_PREVIEW"
"""The variable that has the preview's name in its files."""

BUILD_OUTPUTS = frozenset(("tags", "cache_to"))
"""Keys of `build` that write outside the preview, and are ignored in it."""

# It begins host names.
_NAME = re.compile("[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?")
_TEXT = r"`[^`]*`|\"(?:[^\"\\]|\\.)*\""
_HOSTS = re.compile(rf"\b(Host(?:Header|Regexp)?)\(((?:{_TEXT}|[\s,])*)\)", re.IGNORECASE)
_ROUTER = re.compile(r"(traefik\.http\.routers\.[^.]+\.)(.+)", re.IGNORECASE)

Own = Collection[tuple[str, str]]
"""The networks, volumes and the like of a stack itself, as in `ReadStack.places`."""


def name_problem(name: str) -> str:
    """Why a preview can't have this name; "" if it can."""
    if _NAME.fullmatch(name):
        return ""
    better = re.sub("[^a-z0-9]+", "-", name.lower())[:32].strip("-")
    hint = f", such as '{better}'" if better else ""
    return (
        f"'{name[:80]}' can't be a preview's name, which begins its host names: use up to 32 small "
        f"letters, digits and '-'{hint}"
    )


def read_preview(files: Sequence[StackText], reading: Reading, name: str) -> ReadStack:
    """The preview `name` of the stack in these files. Raises as `read`."""
    reading = dataclasses.replace(reading, environ={**reading.environ, VARIABLE: name})
    whole = f"{name_of(files, reading) or 'stack'}-{name}"
    stack = read(files, dataclasses.replace(reading, name=whole))
    own = {
        *(("network", each.name) for each in stack.spec.networks),
        *(each for each in stack.places if each[0] == "volume"),
        *(("config", each.name) for each in stack.configs),
        *(("secret", each.name) for each in stack.secrets),
    }

    def file(spec: ConfigSpec | SecretSpec, kind: str) -> str:
        return _own_name(stack.spec.name, own, kind, spec.name)

    return stack._replace(
        spec=preview(stack.spec, name, own),
        places={
            (kind, _own_name(stack.spec.name, own, kind, each)): place
            for (kind, each), place in stack.places.items()
        },
        configs=tuple(replace(each, name=file(each, "config")) for each in stack.configs),
        secrets=tuple(
            _without_ingress_labels(replace(secret, name=file(secret, "secret")))
            for secret in stack.secrets
        ),
        builds=tuple(map(_isolate_build, stack.builds)),
    )


def _without_ingress_labels(secret: SecretSpec) -> SecretSpec:
    """The ingress router would serve a labeled secret as the certificate of production's host."""
    labels = tuple(label for label in secret.labels if not label[0].startswith(INGRESS_LABELS))
    return replace(secret, labels=labels)


def _isolate_build(build: ImageBuild) -> ImageBuild:
    """A build that moves none of the tags, and writes none of the caches, that production uses."""
    options = {key: value for key, value in build.options.items() if key not in BUILD_OUTPUTS}
    return build._replace(options=options, tags_image=False)


def preview(spec: StackSpec, name: str, own: Own = ()) -> StackSpec:
    """A stack that takes nothing from others: with free ports in place of numbers, and `name` and a
    dot before its host names. Its `own` networks, volumes, configs and secrets that don't begin
    with the stack's name get it."""

    def named(kind: str, each: str) -> str:
        return _own_name(spec.name, own, kind, each)

    return replace(
        spec,
        services=tuple(_service(each, name, named) for each in spec.services),
        networks=tuple(
            replace(each, name=named("network", each.name), subnet="", gateway="")
            for each in spec.networks
        ),
    )


def _own_name(stack: str, own: Own, kind: str, name: str) -> str:
    is_named = name.startswith(f"{stack}_") or (kind, name) not in own
    return name if is_named else f"{stack}_{name}"


Named = Callable[[str, str], str]


def _service(spec: ServiceSpec, name: str, named: Named) -> ServiceSpec:
    run = spec.task.run
    run = replace(
        run,
        mounts=tuple(_mount(each, named) for each in run.mounts),
        configs=tuple(_file(each, "config", named) for each in run.configs),
        secrets=tuple(_file(each, "secret", named) for each in run.secrets),
    )
    networks = tuple(
        replace(each, network=named("network", each.network)) for each in spec.task.networks
    )
    return replace(
        spec,
        task=replace(spec.task, run=run, networks=networks),
        ports=tuple(replace(port, published=None) for port in spec.ports),
        routes=tuple(replace(each, host=f"{name}.{each.host}") for each in spec.routes),
        labels=_labels(spec.labels, name),
    )


def _mount(mount: Mount, named: Named) -> Mount:
    return replace(mount, source=named("volume", mount.source)) if mount.source else mount


def _file(use: FileReference, kind: str, named: Named) -> FileReference:
    name = named(kind, use.name)
    return use if name == use.name else replace(use, name=name, target=use.target or use.name)


def _labels(labels: Pairs, name: str) -> Pairs:
    """Labels with other host names in the rules of Traefik's routers. A router that lists the names
    of its certificate gets one for those of its rule."""
    found: dict[str, str] = {}
    for key, value in labels:
        router = _ROUTER.fullmatch(key) if key.lower().startswith(LABEL_PREFIX) else None
        field = router[2].lower() if router else ""
        if router and field.startswith("tls.domains"):
            found.setdefault(f"{router[1]}tls", "true")
        elif field == "rule":
            found[key] = _HOSTS.sub(lambda each: _matcher(each, name), value)
        else:
            found[key] = value
    return pairs(found)


def _matcher(found: re.Match[str], name: str) -> str:
    def text(value: re.Match[str]) -> str:
        quote, host = value[0][0], value[0][1:-1]
        if host.startswith("^"):
            return f"{quote}^{name}[.]{host[1:]}{quote}"
        return f"{quote}{name}.{host}{quote}"

    return f"{found[1]}({re.sub(_TEXT, text, found[2])})"
