"""Checks of specs that need nothing but the spec itself; each error names the field.

Conflicts with existing objects are detected where the spec is written.
"""

from __future__ import annotations

import ipaddress
import re

from skep.domain.base import Pairs, Struct, encode, replace
from skep.domain.checks.container import check_container, check_files, check_network_mode
from skep.domain.checks.hooks import check_hooks
from skep.domain.checks.order import check_order
from skep.domain.messages.control import ENVIRONMENT_LIMIT_BYTES, LABEL_LIMIT, SPEC_LIMIT_BYTES
from skep.domain.options.dockerdefaults import REMEMBERED
from skep.domain.options.option import check, said
from skep.domain.options.service import ONLY_CONTAINERS, PLAIN, SERVICE
from skep.domain.options.templates import check_templates
from skep.domain.options.values import name_problem
from skep.domain.ports import find_reservation
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS
from skep.domain.spec.modes import check_mode
from skep.domain.spec.preview import ALLOWANCES_LIMIT, allowance_problem
from skep.domain.spec.service import (
    ENGINES,
    PROCESS,
    EndpointMode,
    ExposedPort,
    NetworkSpec,
    NetworkUse,
    Port,
    PortMode,
    Protocol,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import refuse

LABEL_KEY = re.compile(r"[!-~]{1,200}", re.ASCII)
REQUEST_ID_LIMIT = 128

# The cluster's own network, which forwards connections to published ports.
INGRESS_NETWORK = "ingress"
DRIVER = "overlay"
# The widest private range has this prefix; a narrower network has room for two tasks at most.
WIDEST_PREFIX = 8
NARROWEST_PREFIX = 29
# Of one service. Each network is an interface in each of its tasks.
# With the ingress network, as many as a namespace may know of virtual addresses on (netproxy's
# BPF programs look at each of them for every connection).
NETWORKS_LIMIT = 15
ALIASES_LIMIT = 64


def check_stack(spec: StackSpec, field: str = "spec") -> None:
    """Refuse an invalid stack spec. Raises Rejected."""
    _check_name("stack", spec.name, f"{field}.name")
    names: set[str] = set()
    published: dict[tuple[int, str], list[tuple[str, Port]]] = {}
    for place, service in enumerate(spec.services):
        where = f"{field}.services[{place}]"
        check_service(service, where)
        if service.name in names:
            raise refuse(f"{where}.name", f"two services are called {service.name!r}")
        names.add(service.name)
        check_shared_ports(service, published, where)
    check_order(spec.dependencies, names, f"{field}.dependencies")
    for place, name in enumerate(spec.replicas_kept):
        if name not in names:
            where = f"{field}.replicas_kept[{place}]"
            raise refuse(where, f"{name!r} is not a service of this stack")
    networks: set[str] = set()
    for place, network in enumerate(spec.networks):
        where = f"{field}.networks[{place}]"
        check_network(network, where)
        if network.name in networks:
            raise refuse(f"{where}.name", f"two networks are called {network.name!r}")
        networks.add(network.name)
    check_allowances(spec.preview_allow, f"{field}.preview_allow")


def check_allowances(allowances: tuple[str, ...], field: str) -> None:
    """Validate the allowances for a preview. Raises Rejected."""
    if len(allowances) > ALLOWANCES_LIMIT:
        raise refuse(field, f"{len(allowances)} allowances, the limit is {ALLOWANCES_LIMIT}")
    for index, allowance in enumerate(allowances):
        if problem := allowance_problem(allowance):
            raise refuse(f"{field}[{index}]", problem)


def check_service(spec: ServiceSpec, field: str = "spec") -> None:
    """Refuse an invalid service spec. Single values are checked by the types of their options,
    then rules across several options. Raises Rejected."""
    _check_name("service", spec.name, f"{field}.name")
    check_labels(spec.labels, f"{field}.labels")
    _check_engine(spec.task, f"{field}.task")
    check(spec, SERVICE, field, PLAIN)
    # Any other path could prevent that Docker's clients see services at all.
    for each in spec.written_defaults:
        if each not in REMEMBERED:
            raise refuse(f"{field}.written_defaults", f"{each[:80]!r} is no default; leave it out")
    check_mode(spec, field)
    check_ports(spec, field)
    _check_run(spec.task.run, f"{field}.task.run", spec.task.engine, spec.labels)
    for name in ("cpu_nano", "memory_bytes"):
        limit, reserved = getattr(spec.task.limits, name), getattr(spec.task.reservations, name)
        if limit is not None and reserved is not None and reserved > limit:
            where = f"{field}.task.reservations.{name}"
            raise refuse(where, f"{reserved} is above the limit, {limit}")
    _check_networks(spec.task.networks, f"{field}.task.networks")
    if spec.task.engine != PROCESS:
        check_container(spec, field)
    else:
        check_files(spec.task.run, f"{field}.task.run")
        if spec.task.run.container.network_mode:
            check_network_mode(spec, field)
    size = len(encode(spec))
    if size > SPEC_LIMIT_BYTES:
        raise refuse(field, f"the spec has {size} bytes, the limit is {SPEC_LIMIT_BYTES}")


def _check_engine(task: TaskSpec, field: str) -> None:
    """Refuse settings that need a container if the engine has none."""
    if task.engine not in ENGINES:
        raise refuse(
            f"{field}.engine", f"{task.engine!r} is not an engine; known are {', '.join(ENGINES)}"
        )
    if task.engine == PROCESS:
        of_containers = (each for each in SERVICE if each.field.startswith(ONLY_CONTAINERS))
        for option, value in said(replace(PLAIN, task=task), of_containers, PLAIN):
            if option.field == "task.run.container.network_mode" and value == "host":
                continue
            if option.field == "task.run.mounts":
                _check_volumes(value, f"{field}.run.mounts")
                continue
            where = f"{field}.{option.field.removeprefix('task.')}"
            raise refuse(where, "this needs a container; use the engine 'docker'")


def _check_volumes(mounts: tuple[Mount, ...], field: str) -> None:
    """Refuse mounts that a process can't have: it sees the node's folders as they are."""
    for place, mount in enumerate(mounts):
        is_volume = mount.kind is MountKind.VOLUME and bool(mount.source)
        if not is_volume or mount.subpath:
            raise refuse(
                f"{field}[{place}]",
                "this needs a container, since a process can only have whole volumes that have a "
                "name; use the engine 'docker'",
            )


def check_network(spec: NetworkSpec, field: str = "spec") -> None:
    """Refuse an invalid network spec. Raises Rejected."""
    _check_name("network", spec.name, f"{field}.name")
    if spec.name == INGRESS_NETWORK:
        raise refuse(
            f"{field}.name",
            f"{INGRESS_NETWORK!r} is the cluster's own network, by which published ports are "
            "reached; choose another name",
        )
    if spec.driver != DRIVER:
        raise refuse(
            f"{field}.driver",
            f"{spec.driver!r} is not a driver of networks that span nodes; leave it out, or "
            f"write {DRIVER}",
        )
    check_labels(spec.labels, f"{field}.labels")
    check_labels(spec.options, f"{field}.options")
    if spec.subnet:
        _check_subnet(spec.subnet, spec.gateway, field)
    elif spec.gateway:
        raise refuse(
            f"{field}.gateway", f"{spec.gateway} needs a subnet; add the one that contains it"
        )


def check_address_pools(pools: tuple[str, ...], subnet_prefix: int) -> None:
    """Refuse address pools that are too small for a network of this size; an empty tuple means
    the default pools. Raises Rejected."""
    for number, pool in enumerate(pools or DEFAULT_ADDRESS_POOLS):
        net = _check_range(pool, f"address_pools[{number}]")
        if not net.prefixlen <= subnet_prefix <= NARROWEST_PREFIX:
            raise refuse(
                "subnet_prefix",
                f"networks of {subnet_prefix} bits don't come out of the pool {pool}; take from "
                f"{net.prefixlen} to {NARROWEST_PREFIX}",
            )


def check_subnet(subnet: str, field: str) -> None:
    """Refuse what can't be a network's subnet. Raises Rejected."""
    _check_range(subnet, field)


def _check_subnet(subnet: str, gateway: str, field: str) -> None:
    net = _check_range(subnet, f"{field}.subnet")
    if not gateway:
        return
    where = f"{field}.gateway"
    try:
        address = ipaddress.IPv4Address(gateway)
    except ValueError:
        raise refuse(where, f"{gateway!r} is not an IPv4 address") from None
    if address not in net or address in (net.network_address, net.broadcast_address):
        raise refuse(where, f"{gateway} can't be a host of {subnet}; take one such as {net[1]}")


def _check_range(subnet: str, where: str) -> ipaddress.IPv4Network:
    try:
        net = ipaddress.IPv4Network(subnet, strict=False)
    except ValueError:
        raise refuse(where, f"{subnet!r} is not an IPv4 network such as 10.1.2.0/24") from None
    if not WIDEST_PREFIX <= net.prefixlen <= NARROWEST_PREFIX:
        raise refuse(
            where,
            f"{subnet} is a /{net.prefixlen}; take one from /{WIDEST_PREFIX} to "
            f"/{NARROWEST_PREFIX}",
        )
    if subnet != str(net):
        raise refuse(where, f"{subnet!r} is not in canonical form; write {net}")
    if net.is_loopback or net.is_multicast or net.is_reserved or net[0].packed[0] == 0:
        raise refuse(
            where, f"{subnet} is not for hosts; take one such as 10.1.2.0/24 or 192.168.7.0/24"
        )
    return net


def _check_name(kind: str, name: str, field: str) -> None:
    if problem := name_problem(kind, name) if name else "a name is required":
        raise refuse(field, problem)


_BREAKS = str.maketrans("", "", "\n\t")


def check_labels(labels: Pairs, field: str) -> None:
    """Refuse invalid labels. Raises Rejected."""
    if len(labels) > LABEL_LIMIT:
        raise refuse(field, f"{len(labels)} labels, the limit is {LABEL_LIMIT}")
    for key, value in labels:
        if not LABEL_KEY.fullmatch(key):
            raise refuse(field, f"{key[:80]!r} is not a valid label name")
        if not value.translate(_BREAKS).isprintable():
            raise refuse(field, f"{key}: the value holds characters that can't be shown")


def _check_networks(uses: tuple[NetworkUse, ...], field: str) -> None:
    if len(uses) > NETWORKS_LIMIT:
        raise refuse(field, f"{len(uses)} networks, the limit is {NETWORKS_LIMIT}")
    seen: set[str] = set()
    for place, use in enumerate(uses):
        where = f"{field}[{place}]"
        _check_name("network", use.network, f"{where}.network")
        if use.network == INGRESS_NETWORK:
            raise refuse(
                f"{where}.network",
                f"{INGRESS_NETWORK!r} is the cluster's own; a service is on it when it publishes "
                "a port in mode ingress, so leave it out",
            )
        if use.network in seen:
            raise refuse(f"{where}.network", f"{use.network!r} is named twice")
        seen.add(use.network)
        if len(use.aliases) > ALIASES_LIMIT:
            count = len(use.aliases)
            raise refuse(f"{where}.aliases", f"{count} aliases, the limit is {ALIASES_LIMIT}")


def _check_words(run: RunSpec, field: str, engine: str) -> None:
    if engine == PROCESS and not run.command and not run.args:
        what = f"image {run.image!r} needs a container engine" if run.image else "nothing to run"
        raise refuse(
            f"{field}.command", f"{what}; the engine 'process' runs a command, so give one"
        )
    # As in Docker, a single empty word removes the image's entrypoint.
    if (*run.command, *run.args)[:1] == ("",) and (engine == PROCESS or run.command != ("",)):
        raise refuse(f"{field}.command", "the program's name is empty")
    for place, word in enumerate((*run.command, *run.args)):
        if "\0" in word:
            raise refuse(f"{field}.command[{place}]", "holds a NUL character")


def _check_run(run: RunSpec, field: str, engine: str, labels: Pairs) -> None:
    _check_words(run, field, engine)
    size = sum(len(f"{key}={value}".encode()) + 1 for key, value in run.env)
    if size > ENVIRONMENT_LIMIT_BYTES:
        limit = ENVIRONMENT_LIMIT_BYTES
        raise refuse(f"{field}.env", f"the environment has {size} bytes, the limit is {limit}")
    check_hooks(run, field, engine)
    check_templates(run, field, labels)
    # A container without a signal uses its image's.
    if not run.stop_signal and engine == PROCESS:
        raise refuse(f"{field}.stop_signal", "unknown signal ''; SIGTERM is one")
    if run.health is not None and not run.health.test and engine == PROCESS:
        raise refuse(f"{field}.health.test", "must begin with NONE, CMD or CMD-SHELL")


def check_request_id(request: Struct) -> None:
    """Refuse a mutation without a client's request id. Raises Rejected."""
    request_id = getattr(request, "request_id", "")
    if not request_id:
        raise refuse("request_id", "required: a fresh random id per intention, kept on retries")
    if len(request_id) > REQUEST_ID_LIMIT:
        raise refuse("request_id", f"longer than {REQUEST_ID_LIMIT} characters")


# Checks across the ports of a service or stack. TCP and UDP ports with the same number don't
# conflict.
def check_ports(spec: ServiceSpec, field: str) -> None:
    """Refuse ports of a service that conflict. Raises Rejected."""
    published: dict[tuple[int, Protocol], set[str]] = {}
    for place, port in enumerate(spec.ports):
        if port.published is None:
            continue
        _check_own(port, f"{field}.ports[{place}].published")
        addresses = published.setdefault((port.published, port.protocol), set())
        if addresses and (not port.host_ip or "" in addresses or port.host_ip in addresses):
            text = f"port {port.published}/{port.protocol.value} is published twice"
            raise refuse(f"{field}.ports[{place}].published", text)
        addresses.add(port.host_ip)
    seen: set[ExposedPort] = set()
    for place, exposed in enumerate(spec.exposed):
        if exposed in seen:
            text = f"port {exposed.target}/{exposed.protocol.value} is exposed twice"
            raise refuse(f"{field}.exposed[{place}].target", text)
        seen.add(exposed)
    # As in Swarm. Ports published on every node are balanced already.
    is_published = any(port.mode is PortMode.INGRESS for port in spec.ports)
    if spec.endpoint_mode is EndpointMode.DNSRR and is_published:
        raise refuse(
            f"{field}.endpoint_mode",
            "'dnsrr' can't have ports on every node; use 'vip', or ports in mode 'host'",
        )


def _check_own(port: Port, field: str) -> None:
    """Refuse a port that Skep's own programs need, also where they don't run yet."""
    reservation = find_reservation(port.published or 0, port.protocol)
    if reservation is not None and not reservation.is_optional:
        raise refuse(field, f"Skep itself needs {reservation.description}; publish another port")


def overlap(port: Port, other: Port) -> bool:
    """Whether two ports of one service with the same number conflict."""
    return not (port.host_ip and other.host_ip) or port.host_ip == other.host_ip


def collide(port: Port, other: Port) -> bool:
    """Whether ports with the same number conflict if two services publish them. Both may use
    mode `host`, since the scheduler puts their tasks on different nodes."""
    return overlap(port, other) and PortMode.INGRESS in (port.mode, other.mode)


def check_shared_ports(
    service: ServiceSpec, published: dict[tuple[int, str], list[tuple[str, Port]]], where: str
) -> None:
    """Refuse a port that another service of the stack publishes. `published` has the ports of
    the services before this one, and this one's are added. Raises Rejected."""
    fixed = [
        ((port.published, port.protocol.value), port)
        for port in service.ports
        if port.published is not None
    ]
    for key, port in fixed:
        for name, other in published.get(key, ()):
            if name != service.name and collide(port, other):
                raise refuse(
                    f"{where}.ports", f"port {key[0]}/{key[1]} is published by {name!r} too"
                )
    for key, port in fixed:
        published.setdefault(key, []).append((service.name, port))
