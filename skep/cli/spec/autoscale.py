"""Applies the `--autoscale-*` flags of `service create` and `service update`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.cli.errors import Exit, Failure
from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.domain.spec.service import ServiceSpec

PREFIX = "autoscale."
_SOURCES = ("queue.command", "queue.url")


def apply_flags(spec: ServiceSpec, fields: Mapping[str, Any], *, disable: bool) -> ServiceSpec:
    """Return the spec with the autoscaling settings among `fields`. Raises Failure."""
    values = {
        field.removeprefix(PREFIX): value
        for field, value in fields.items()
        if field.startswith(PREFIX)
    }
    if not values:
        return replace(spec, autoscale=None) if disable else spec
    if disable:
        raise Failure("--no-autoscale conflicts with --autoscale-* options", Exit.USAGE)
    policy = spec.autoscale or AutoscaleSpec()
    sources = [values[field] for field in _SOURCES if field in values]
    if any(field.startswith("queue.") for field in values):
        queue = policy.queue or QueueSpec()
        # A new command replaces a URL, and vice versa.
        policy = replace(policy, queue=replace(queue, command=(), url="") if sources else queue)
    for field, value in values.items():
        policy = with_value(policy, field, value)
    if sources and not any(sources):
        policy = replace(policy, queue=None)
    return replace(spec, autoscale=policy)
