"""The rules for API changes to autoscaled services that depend on the service's state."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.spec.modes import scaling_error, with_replicas_of
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field


def check_count(spec: ServiceSpec, *, unchanged: int) -> None:
    """Raise Rejected if a count other than `unchanged` is outside the autoscaling range."""
    if spec.autoscale is None or spec.replicas == unchanged:
        return
    if error := scaling_error(spec, spec.replicas):
        raise invalid_field("spec.replicas", error)


def with_requested_count(spec: ServiceSpec, current: ServiceSpec, replicas: int) -> ServiceSpec:
    """Return the spec of a service update, with its count. Raises Rejected as `check_count` does.

    An update that leaves the count unchanged can still move it into a new range.
    """
    spec = replace(spec, replicas=replicas)
    check_count(spec, unchanged=current.replicas)
    return with_replicas_of(spec, current) if replicas == current.replicas else spec
