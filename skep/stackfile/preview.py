"""Previews: temporary copies of a stack for trying out a change before it is released.

A preview has a different stack name, which isolates most of its resources. This module rewrites the
cluster-wide names and port numbers in its files. Managers isolate or reject everything else that
reaches outside the stack; see `skep.manager.workloads.stacks.core.previews`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence

from skep.domain.base import Pairs, pairs, replace
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.spec.canary import CanaryPolicy
from skep.domain.spec.routing import LABEL_PREFIX
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, SecretSpec
from skep.patterns import Pattern
from skep.stackfile.build import PREVIEW_VARIABLE, ImageBuild
from skep.stackfile.errors import StackFileError
from skep.stackfile.stack import ParsedStack, ReadOptions, StackText, name_of, read
from skep.stackfile.warnings import Impact, StackWarning

VARIABLE = PREVIEW_VARIABLE
"""The variable that holds the preview's name during interpolation."""

BUILD_OUTPUTS = frozenset(("tags", "cache_to"))
"""Keys of `build` that would write outside the preview, and are therefore ignored."""

# The name is used as the first label of host names.
_NAME = Pattern("[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?")
_TEXT = r"`[^`]*`|\"(?:[^\"\\]|\\.)*\""
_HOSTS = Pattern(rf"\b(Host(?:Header|Regexp)?)\(((?:{_TEXT}|[\s,])*)\)", re.IGNORECASE)
_ROUTER = Pattern(r"(traefik\.http\.routers\.[^.]+\.)(.+)", re.IGNORECASE)
_PRIORITY = Pattern("[0-9]{1,18}")

OwnedObjects = Collection[tuple[str, str]]
"""The (kind, name) pairs of the objects that a stack owns, as in `ParsedStack.locations`."""


def name_problem(name: str) -> str:
    """Return the reason why a preview name is invalid, or "" if it is valid."""
    if _NAME.fullmatch(name):
        return ""
    suggestion = re.sub("[^a-z0-9]+", "-", name.lower())[:32].strip("-")
    hint = f", such as '{suggestion}'" if suggestion else ""
    return (
        f"invalid preview name '{name[:80]}': it is used in host names, so use up to 32 lowercase "
        f"letters, digits and '-'{hint}"
    )


def read_preview(files: Sequence[StackText], options: ReadOptions, name: str) -> ParsedStack:
    """Read a stack from its files as the preview `name`. Raise StackFileError if it is invalid."""
    options = replace(options, environ={**options.environ, VARIABLE: name})
    stack_name = f"{name_of(files, options) or 'stack'}-{name}"
    try:
        stack = read(files, replace(options, name=stack_name))
    except StackFileError as error:
        error.remainder = error.remainder and _isolate(error.remainder, options, name)
        raise
    return _isolate(stack, options, name)


def _isolate(stack: ParsedStack, options: ReadOptions, name: str) -> ParsedStack:
    owned = {
        *(("network", item.name) for item in stack.spec.networks),
        *(item for item in stack.locations if item[0] == "volume"),
        *(("config", item.name) for item in stack.configs),
        *(("secret", item.name) for item in stack.secrets),
    }

    def file(spec: ConfigSpec | SecretSpec, kind: str) -> str:
        return _scoped_name(stack.spec.name, owned, kind, spec.name)

    for service in stack.spec.services:
        for address in (use.address for use in service.task.networks if use.address):
            text = (
                f"{service.name} does not get the address {address} in a preview, so anything that "
                "uses that address, such as 'dns', will not reach it; use the service's name"
            )
            options.warn(StackWarning(text, impact=Impact.BROKEN))
    return stack._replace(
        spec=isolate_preview(stack.spec, name, owned),
        locations={
            (kind, _scoped_name(stack.spec.name, owned, kind, item)): location
            for (kind, item), location in stack.locations.items()
        },
        configs=tuple(replace(item, name=file(item, "config")) for item in stack.configs),
        secrets=tuple(
            _without_ingress_labels(replace(secret, name=file(secret, "secret")))
            for secret in stack.secrets
        ),
        builds=tuple(map(_isolate_build, stack.builds)),
    )


def _without_ingress_labels(secret: SecretSpec) -> SecretSpec:
    """Drop a secret's ingress labels, so that it is not used as a production certificate."""
    labels = tuple(label for label in secret.labels if not label[0].startswith(INGRESS_LABELS))
    return replace(secret, labels=labels)


def _isolate_build(build: ImageBuild) -> ImageBuild:
    """Return a copy of a build that does not update the tags or caches that production uses."""
    options = {key: value for key, value in build.options.items() if key not in BUILD_OUTPUTS}
    return build._replace(options=options, tags_image=False)


def isolate_preview(spec: StackSpec, name: str, owned: OwnedObjects = ()) -> StackSpec:
    """Return a spec that does not conflict with the original stack.

    Published ports are assigned automatically, host names are prefixed with `name` and a dot, and
    the networks, volumes, configs and secrets in `owned` are prefixed with the stack name.
    """

    def named(kind: str, item: str) -> str:
        return _scoped_name(spec.name, owned, kind, item)

    return replace(
        spec,
        services=tuple(_service(item, name, named) for item in spec.services),
        networks=tuple(
            replace(item, name=named("network", item.name), subnet="", gateway="")
            for item in spec.networks
        ),
    )


def _scoped_name(stack: str, owned: OwnedObjects, kind: str, name: str) -> str:
    is_named = name.startswith(f"{stack}_") or (kind, name) not in owned
    return name if is_named else f"{stack}_{name}"


RenameFunction = Callable[[str, str], str]


def _service(spec: ServiceSpec, name: str, rename: RenameFunction) -> ServiceSpec:
    run, test_host = spec.task.run, spec.canary.test_host
    run = replace(
        run,
        mounts=tuple(_mount(item, rename) for item in run.mounts),
        configs=tuple(_file(item, "config", rename) for item in run.configs),
        secrets=tuple(_file(item, "secret", rename) for item in run.secrets),
    )
    networks = tuple(
        replace(item, network=rename("network", item.network), address="")
        for item in spec.task.networks
    )
    return replace(
        spec,
        task=replace(spec.task, run=run, networks=networks),
        ports=tuple(replace(port, published=None) for port in spec.ports),
        routes=tuple(replace(item, host=f"{name}.{item.host}") for item in spec.routes),
        labels=_labels(spec.labels, name),
        # A preview exists to show the latest revision, so it is never released as a canary.
        canary=CanaryPolicy(test_host=test_host and f"{name}.{test_host}"),
    )


def _mount(mount: Mount, rename: RenameFunction) -> Mount:
    return replace(mount, source=rename("volume", mount.source)) if mount.source else mount


def _file(use: FileReference, kind: str, rename: RenameFunction) -> FileReference:
    name = rename(kind, use.name)
    return use if name == use.name else replace(use, name=name, target=use.target or use.name)


def _labels(labels: Pairs, name: str) -> Pairs:
    """Rewrite the host names in Traefik router rules for a preview.

    A router that lists certificate domains gets a certificate for the hosts in its rule instead.
    Priorities default to the length of the rule, so all grow as if by one prefix. Otherwise, a
    router with several hosts could overtake one that protects a path.
    """
    rewritten: dict[str, str] = {}
    priorities: dict[str, str] = {}
    given = {key.lower(): (key, value) for key, value in labels}
    for key, value in labels:
        router = _ROUTER.fullmatch(key) if key.lower().startswith(LABEL_PREFIX) else None
        field = router[2].lower() if router else ""
        if router and field.startswith("tls.domains"):
            rewritten.setdefault(f"{router[1]}tls", "true")
        elif router and field == "rule":
            rewritten[key] = _HOSTS.sub(lambda match: _matcher(match, name), value)
            label, text = given.get(f"{router[1].lower()}priority", (f"{router[1]}priority", "0"))
            if _PRIORITY.fullmatch(text):
                priority = (int(text) or len(value)) + len(f"{name}.")
                if priority != (int(text) or len(rewritten[key])):
                    priorities[label] = str(priority)
        else:
            rewritten[key] = value
    return pairs(rewritten | priorities)


def _matcher(match: re.Match[str], name: str) -> str:
    def text(value: re.Match[str]) -> str:
        quote, host = value[0][0], value[0][1:-1]
        if host.startswith("^"):
            return f"{quote}^{name}[.]{host[1:]}{quote}"
        return f"{quote}{name}.{host}{quote}"

    return f"{match[1]}({re.sub(_TEXT, text, match[2])})"
