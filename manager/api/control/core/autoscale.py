"""The rules for API changes to autoscaled services that depend on the service's state."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.modes import scaling_error, with_replicas_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import is_single_replica, retained_targets
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.anonymous import volumes_of_service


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


def check_retained_volumes(
    view: View, service: Service, spec: ServiceSpec, field: str, *, is_new: bool = False
) -> None:
    """Raise CallError if autoscaling would add replicas to a service with an image's volume.

    Stateless validation cannot see such volumes, because they are not in the spec. A new service
    (`is_new`) inherits them from a removed service with the same name.
    """
    if spec.autoscale is None or is_single_replica(spec):
        return
    volumes = volumes_of_service(view, service, view.all(Volume))
    targets = retained_targets(spec, volumes)
    if not is_new and service.spec.autoscale and not is_single_replica(service.spec):
        # An automatic rollback can lead to this state, which must not block further changes.
        targets -= retained_targets(service.spec, volumes)
    for target in sorted(targets):
        raise failed_precondition(
            f"service {service.name!r} cannot be autoscaled above 1 replica, because its anonymous "
            f"volume {target} is single-writer storage; set 'x-scratch-volumes: true' if its data "
            "is disposable",
            f"{field}.autoscale.max_replicas",
        )
