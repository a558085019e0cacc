"""Prevents a preview's labels from affecting production routing.

The built-in ingress router automatically scopes the names in Traefik labels. A user-deployed
Traefik service reads the same labels through the Docker API, and would merge a preview's routers
and load balancers with those of the same name in production.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Set

from skep.domain.base import Pairs, pairs
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.options.confinement import find_unsafe_router_label
from skep.domain.spec.routing import LABEL_PREFIX
from skep.domain.spec.stacklabel import STACK_LABEL

_DEFINITION = re.compile(
    r"(?P<section>traefik\.http\.(?P<kind>routers|services|middlewares)\.)(?P<name>[^.]+)"
    r"(?P<field>\..+)",
    re.IGNORECASE,
)
# Settings that apply only to the service that has the label.
_LOCAL_SETTINGS = ("traefik.enable", "traefik.docker.", "traefik.swarm.")
_LABEL_PROVIDERS = ("", "swarm", "docker")
_REFERENCES = {"service": "services", "middlewares": "middlewares"}

Definitions = Set[tuple[str, str]]
"""Traefik objects by kind and name, such as ("routers", "web")."""


def is_reserved(stack: str, key: str, value: str) -> bool:
    """Return whether a label configures the ingress router itself or claims another stack."""
    return key.startswith(INGRESS_LABELS) or (key == STACK_LABEL and value != stack)


def is_traefik(key: str) -> bool:
    """Return whether Traefik reads a label."""
    return key.lower().startswith(LABEL_PREFIX)


def is_unscoped(key: str) -> bool:
    """Return whether a Traefik label, such as a TCP router label, cannot be scoped to a preview."""
    is_local = key.lower().startswith(_LOCAL_SETTINGS)
    return is_traefik(key) and not is_local and not _DEFINITION.fullmatch(key)


def reaches_outside(stack: str, key: str, value: str) -> bool:
    """Return whether a service label of the preview `stack` can affect other stacks."""
    definition = _DEFINITION.fullmatch(key)
    if definition and not definition["name"].startswith(f"{stack}_"):
        return True
    if definition and key.lower().endswith(".service") and not _owns_backend(stack, value):
        return True
    return (
        is_reserved(stack, key, value)
        or is_unscoped(key)
        or bool(find_unsafe_router_label((key, value)))
    )


def _owns_backend(stack: str, reference: str) -> bool:
    """Return whether a Traefik service reference routes requests only to the preview."""
    name, _, provider = reference.partition("@")
    is_own = name.startswith(f"{stack}_") and provider in _LABEL_PROVIDERS
    return is_own or reference in ("", "noop@internal")


def find_definitions(keys: Iterable[str]) -> Definitions:
    """Return the Traefik objects that these label keys define."""
    matches = filter(None, map(_DEFINITION.fullmatch, keys))
    return {(match["kind"].lower(), match["name"]) for match in matches}


def prefix_names(labels: Pairs, prefix: str, definitions: Definitions) -> Pairs:
    """Add `prefix` to the Traefik object names in `definitions` and to their references."""

    def rename(kind: str, reference: str) -> str:
        name, _, provider = reference.partition("@")
        is_defined = (kind, name) in definitions and provider in _LABEL_PROVIDERS
        return f"{prefix}{reference}" if is_defined and not name.startswith(prefix) else reference

    renamed = {}
    for key, value in labels:
        if match := _DEFINITION.fullmatch(key):
            name = rename(match["kind"].lower(), match["name"])
            key = f"{match['section']}{name}{match['field']}"
            if kind := _REFERENCES.get(key.rpartition(".")[2].lower()):
                value = ",".join(rename(kind, part.strip()) for part in value.split(","))
        renamed[key] = value
    return pairs(renamed)
