"""Validation of canary and blue-green releases."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.members import is_numbered
from skep.domain.options.types import word
from skep.domain.spec.canary import NO_CANARY
from skep.domain.spec.routing import is_on_ingress, routing_of
from skep.domain.spec.service import PortMode, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.storage import forbids_overlap, writable_storage_of
from skep.errors import invalid_field


def check_canary(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service cannot use its update strategy, or the settings conflict.

    With the rolling strategy, the settings are retained for later releases.
    """
    policy = spec.canary
    if policy == NO_CANARY:
        return
    if policy.is_enabled:
        _reject(spec, field, _find_overlap_obstacles(spec))
        if policy.share is not None and (policy.is_blue_green or policy.is_automatic):
            raise invalid_field(
                f"{field}.canary.share",
                "applies only to a canary that is promoted manually; remove it",
            )
        if policy.steps and not policy.is_judged:
            raise invalid_field(
                f"{field}.canary.steps",
                "applies only to a canary that is promoted automatically; remove it",
            )
    if policy.test_host:
        plain = routing_of(replace(spec, canary=NO_CANARY))
        where = f"{field}.canary.test_host"
        if policy.test_host in plain.hosts:
            raise invalid_field(where, "the service already serves this host; choose another one")
        if routing_of(spec) == plain:
            raise invalid_field(where, "requires an HTTP route with a host name; add 'x-http'")


def check_can_run_alongside(
    spec: ServiceSpec, stable: ServiceSpec, field: str, *, has_image_volume: bool
) -> None:
    """Raise Rejected if the `stable` revision cannot keep serving next to `spec`.

    `has_image_volume` means that the service retains a volume that its image declares.
    """
    # An explicit order in the latest spec also applies to older tasks.
    old = replace(stable, update=spec.update)
    obstacles = _find_overlap_obstacles(old, has_image_volume=has_image_volume)
    _reject(spec, field, obstacles, "the running revision")
    _reject(spec, field, _find_port_obstacles(spec, stable), "this release")


def _reject(
    spec: ServiceSpec, field: str, obstacles: Iterator[str], subject: str = "the service"
) -> None:
    for obstacle in obstacles:
        raise invalid_field(
            f"{field}.canary.strategy",
            f"a {word(spec.canary.strategy)} release runs two revisions at once, but {subject} "
            f"{obstacle}; use the 'rolling' strategy",
        )


def _find_overlap_obstacles(spec: ServiceSpec, *, has_image_volume: bool = False) -> Iterator[str]:
    if spec.mode is not ServiceMode.REPLICATED:
        yield "is a job" if spec.mode.is_job else "is global"
    if spec.has_members or is_numbered(spec):
        yield "has 'x-members'" if spec.has_members else "has numbered slots"
    if spec.update.order is UpdateOrder.STOP_FIRST:
        yield "has 'order: stop-first'"
    if forbids_overlap(spec) or (has_image_volume and spec.update.order is None):
        name = next((storage.name for storage in writable_storage_of(spec)), "")
        anonymous = "an anonymous volume, which 'x-scratch-volumes: true' would discard"
        yield f"has single-writer storage ({name or anonymous})"
    if spec.task.is_exclusive:
        yield "has 'x-on-disconnect: stop-after'"
    if spec.task.run.container.network_mode == "host":
        yield "uses host networking"
    if any(port.mode is PortMode.HOST for port in spec.ports):
        yield "publishes a port in host mode"


def _find_port_obstacles(spec: ServiceSpec, stable: ServiceSpec) -> Iterator[str]:
    """Yield the changes that cut off the stable tasks, since both revisions share their ports."""
    if is_on_ingress(spec) and not is_on_ingress(stable):
        yield "adds the service's first route or published port"
    for old, new in zip(_list_target_ports(stable), _list_target_ports(spec), strict=True):
        if old - new and new - old:
            yield f"changes the target port from {min(old - new)} to {min(new - old)}"
    before = _list_schemes_by_port(stable)
    for port, schemes in _list_schemes_by_port(spec).items():
        if port in before and schemes.isdisjoint(before[port]):
            yield f"changes the scheme of target port {port}"


def _list_schemes_by_port(spec: ServiceSpec) -> dict[str, set[str]]:
    labels, schemes = dict(routing_of(spec).labels), dict[str, set[str]]()
    for label, port in labels.items():
        if label.endswith(".loadbalancer.server.port"):
            scheme = labels.get(f"{label.removesuffix('port')}scheme", "http")
            schemes.setdefault(port, set()).add(scheme)
    return schemes


def _list_target_ports(spec: ServiceSpec) -> tuple[set[int], ...]:
    published, exposed = {p.target for p in spec.ports}, {p.target for p in spec.exposed}
    return set(routing_of(spec).ports), published, exposed
