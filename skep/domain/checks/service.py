"""Stateless spec validation. Each error names the offending field.

Conflicts with existing objects are detected when the spec is written.
"""

from __future__ import annotations

import graphlib
import ipaddress
import re
from collections.abc import Collection, Sequence

from skep.domain.base import Pairs, Struct, encode, replace
from skep.domain.checks import groups
from skep.domain.checks.affinity import check_affinity
from skep.domain.checks.autoscale import check_autoscale
from skep.domain.checks.backups import check_backup
from skep.domain.checks.budgets import check_budget, find_group_conflicts
from skep.domain.checks.canary import check_canary
from skep.domain.checks.container import check_container, check_files, check_network_mode
from skep.domain.checks.project import check_local_paths, check_project_mounts
from skep.domain.checks.secret_variables import ENVIRONMENT_LIMIT_BYTES, check_references
from skep.domain.ciphertext import STILL_ENCRYPTED, has_ciphertext
from skep.domain.messages.control import LABEL_LIMIT, SPEC_LIMIT_BYTES
from skep.domain.options.dockerdefaults import REMEMBERED
from skep.domain.options.option import check, iter_non_default
from skep.domain.options.service import CONTAINER_ONLY, DEFAULT_SPEC, SERVICE
from skep.domain.options.templates import check_templates
from skep.domain.options.values import name_problem
from skep.domain.ports import find_reservation
from skep.domain.project import display
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS
from skep.domain.secret_variables import iter_environments, mounted_secrets
from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.hooks import Hook
from skep.domain.spec.imagename import parse_builtin_image, parse_image, registry_of
from skep.domain.spec.modes import check_mode
from skep.domain.spec.order import Dependency
from skep.domain.spec.preview import ALLOWANCES_LIMIT, allowance_problem
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import (
    DOCKER,
    ENGINES,
    MAX_WATCH_NS,
    PROCESS,
    EndpointMode,
    ExposedPort,
    NetworkSpec,
    NetworkUse,
    Port,
    PortMode,
    Protocol,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_anonymous, writable_storage_of
from skep.errors import Rejected, invalid_field
from skep.patterns import Pattern

LABEL_KEY = Pattern(r"[!-~]{1,200}", re.ASCII)
REQUEST_ID_LIMIT = 128

# The built-in network that carries connections to published ports.
INGRESS_NETWORK = "ingress"
DRIVER = "overlay"
# /8 is the largest private range. A subnet smaller than /29 has addresses for two tasks at most.
WIDEST_PREFIX = 8
NARROWEST_PREFIX = 29
# Maximum number of networks per service. Each one adds an interface to every task. With the ingress
# network, this is also the limit on virtual IP networks per namespace, because netproxy's BPF
# programs scan all of them for every connection.
NETWORKS_LIMIT = 15
ALIASES_LIMIT = 64

# The limit applies to each kind of hook. Hooks run sequentially and delay the task.
HOOKS_LIMIT = 20


def check_stack(spec: StackSpec, field: str = "spec") -> None:
    """Validate a stack spec. Raise Rejected if it is invalid."""
    _check_name("stack", spec.name, f"{field}.name")
    names: set[str] = set()
    published: dict[tuple[int, str], list[tuple[str, Port]]] = {}
    for index, service in enumerate(spec.services):
        where = f"{field}.services[{index}]"
        check_service(service, where)
        if service.name in names:
            raise invalid_field(f"{where}.name", f"duplicate service name {service.name!r}")
        names.add(service.name)
        check_shared_ports(service, published, where)
    for index, service in enumerate(spec.services):
        base, _, slot = service.name.rpartition(".")
        if base in names and slot.isdecimal():
            message = f"{service.name!r} is also the name of a task of {base!r}; rename one of them"
            raise invalid_field(f"{field}.services[{index}].name", message)
    for index, message in find_group_conflicts(spec.services):
        raise invalid_field(f"{field}.services[{index}].disruption_budget", message)
    _check_order(spec.dependencies, names, f"{field}.dependencies")
    for problem in groups.find_problems(spec.services, spec.dependencies):
        index = [service.name for service in spec.services].index(problem.service)
        raise invalid_field(f"{field}.services[{index}].{problem.field}", problem.message)
    for index, name in enumerate(spec.preserve_replicas):
        if name not in names:
            where = f"{field}.preserve_replicas[{index}]"
            raise invalid_field(where, f"service {name!r} not found in this stack")
    networks: set[str] = set()
    for index, network in enumerate(spec.networks):
        where = f"{field}.networks[{index}]"
        check_network(network, where)
        if network.name in networks:
            raise invalid_field(f"{where}.name", f"duplicate network name {network.name!r}")
        networks.add(network.name)
    check_allowances(spec.preview_allow, f"{field}.preview_allow")
    if not 0 <= (spec.watch_ns or 0) <= MAX_WATCH_NS:
        raise invalid_field(f"{field}.watch_ns", "must be between 0 and 24 hours")
    check_local_paths(spec.local_paths, f"{field}.local_paths")


def check_allowances(allowances: tuple[str, ...], field: str) -> None:
    """Validate the allowances for a preview. Raise Rejected if one is invalid."""
    if len(allowances) > ALLOWANCES_LIMIT:
        raise invalid_field(
            field, f"too many allowances: {len(allowances)}, the limit is {ALLOWANCES_LIMIT}"
        )
    for index, allowance in enumerate(allowances):
        if problem := allowance_problem(allowance):
            raise invalid_field(f"{field}[{index}]", problem)


def check_service(spec: ServiceSpec, field: str = "spec") -> None:
    """Validate a service spec. Raise Rejected if it is invalid.

    Individual values are validated by their option types first, followed by cross-field rules.
    """
    _check_name("service", spec.name, f"{field}.name")
    check_labels(spec.labels, f"{field}.labels")
    _check_engine(spec.task, f"{field}.task")
    check(spec, SERVICE, field, DEFAULT_SPEC)
    # An unknown path could prevent Docker clients from listing any services.
    for path in spec.written_defaults:
        if path not in REMEMBERED:
            raise invalid_field(
                f"{field}.written_defaults", f"{path[:80]!r} is not a known default; remove it"
            )
    check_mode(spec, field)
    check_affinity(spec, field)
    check_budget(spec, field)
    check_backup(spec, field)
    _check_auto_update(spec, field)
    check_autoscale(spec, field)
    _check_sleep(spec, field)
    _check_members(spec, field)
    check_ports(spec, field)
    check_project_mounts(spec.task.run.mounts, f"{field}.task.run.mounts")
    check_references(spec, field)
    _check_run(spec.task.run, f"{field}.task.run", spec.task.engine, spec.labels)
    _check_health_checks(spec, field)
    for name in ("cpu_nano", "memory_bytes"):
        limit, reserved = getattr(spec.task.limits, name), getattr(spec.task.reservations, name)
        if limit is not None and reserved is not None and reserved > limit:
            where = f"{field}.task.reservations.{name}"
            raise invalid_field(where, f"{reserved} exceeds the limit of {limit}")
    _check_networks(spec.task.networks, f"{field}.task.networks")
    if spec.endpoint_mode is EndpointMode.DNSRR and any(use.address for use in spec.task.networks):
        raise invalid_field(
            f"{field}.endpoint_mode",
            "'dnsrr' cannot be used with 'ipv4_address', which sets a virtual IP; use 'vip'",
        )
    if spec.task.engine != PROCESS:
        check_container(spec, field)
    else:
        check_files(spec.task.run, f"{field}.task.run")
        if spec.task.run.container.network_mode:
            check_network_mode(spec, field)
    size = len(encode(spec))
    if size > SPEC_LIMIT_BYTES:
        raise invalid_field(
            field, f"spec is too large: {size} bytes, the limit is {SPEC_LIMIT_BYTES}"
        )
    check_canary(spec, field)


def _check_engine(task: TaskSpec, field: str) -> None:
    """Reject an unknown engine, and container-only settings with the process engine."""
    if task.engine not in ENGINES:
        raise invalid_field(
            f"{field}.engine",
            f"unknown engine {task.engine!r}: must be one of {', '.join(ENGINES)}",
        )
    if task.engine == PROCESS:
        container_options = (
            candidate for candidate in SERVICE if candidate.field.startswith(CONTAINER_ONLY)
        )
        for option, value in iter_non_default(
            replace(DEFAULT_SPEC, task=task), container_options, DEFAULT_SPEC
        ):
            if option.field == "task.run.container.network_mode" and value == "host":
                continue
            if option.field == "task.run.secrets" and not mounted_secrets(task.run):
                continue
            if option.field == "task.run.mounts":
                _check_volumes(value, f"{field}.run.mounts")
                continue
            where = f"{field}.{option.field.removeprefix('task.')}"
            raise invalid_field(where, "requires a container; use the 'docker' engine")


def _check_volumes(mounts: tuple[Mount, ...], field: str) -> None:
    """Reject mounts that the process engine cannot provide without a mount namespace."""
    for index, mount in enumerate(mounts):
        is_volume = mount.kind is MountKind.VOLUME and bool(mount.source)
        if not is_volume or mount.subpath or mount.project:
            raise invalid_field(
                f"{field}[{index}]",
                "requires a container, because the 'process' engine supports only named volumes "
                "without a subpath; use the 'docker' engine",
            )


def check_network(spec: NetworkSpec, field: str = "spec") -> None:
    """Validate a network spec. Raise Rejected if it is invalid."""
    _check_name("network", spec.name, f"{field}.name")
    if spec.name == INGRESS_NETWORK:
        raise invalid_field(
            f"{field}.name",
            f"{INGRESS_NETWORK!r} is reserved for the built-in network for published ports; "
            "choose another name",
        )
    if spec.driver != DRIVER:
        raise invalid_field(
            f"{field}.driver",
            f"unsupported network driver {spec.driver!r}: must be {DRIVER}",
        )
    check_labels(spec.labels, f"{field}.labels")
    check_labels(spec.options, f"{field}.options")
    if spec.subnet:
        _check_subnet(spec.subnet, spec.gateway, field)
    elif spec.gateway:
        raise invalid_field(
            f"{field}.gateway", f"gateway {spec.gateway} requires a subnet that contains it"
        )


def check_address_pools(pools: tuple[str, ...], subnet_prefix: int) -> None:
    """Raise Rejected if subnets of the given size cannot be allocated from every pool.

    An empty tuple selects the default pools.
    """
    for index, pool in enumerate(pools or DEFAULT_ADDRESS_POOLS):
        net = _check_range(pool, f"address_pools[{index}]")
        if not net.prefixlen <= subnet_prefix <= NARROWEST_PREFIX:
            raise invalid_field(
                "subnet_prefix",
                f"cannot allocate /{subnet_prefix} subnets from pool {pool}: the prefix length "
                f"must be between {net.prefixlen} and {NARROWEST_PREFIX}",
            )


def check_subnet(subnet: str, field: str) -> None:
    """Raise Rejected if `subnet` is not a valid subnet for a network."""
    _check_range(subnet, field)


def _check_subnet(subnet: str, gateway: str, field: str) -> None:
    net = _check_range(subnet, f"{field}.subnet")
    if not gateway:
        return
    where = f"{field}.gateway"
    try:
        address = ipaddress.IPv4Address(gateway)
    except ValueError:
        raise invalid_field(where, f"{gateway!r} is not an IPv4 address") from None
    if address not in net or address in (net.network_address, net.broadcast_address):
        raise invalid_field(
            where, f"{gateway} is not a host address in {subnet}; use one such as {net[1]}"
        )


def _check_range(subnet: str, where: str) -> ipaddress.IPv4Network:
    try:
        net = ipaddress.IPv4Network(subnet, strict=False)
    except ValueError:
        raise invalid_field(
            where, f"{subnet!r} is not an IPv4 network such as 10.1.2.0/24"
        ) from None
    if not WIDEST_PREFIX <= net.prefixlen <= NARROWEST_PREFIX:
        raise invalid_field(
            where,
            f"invalid prefix length /{net.prefixlen} in {subnet}: must be between "
            f"/{WIDEST_PREFIX} and /{NARROWEST_PREFIX}",
        )
    if subnet != str(net):
        raise invalid_field(where, f"{subnet!r} is not in canonical form; use {net}")
    if net.is_loopback or net.is_multicast or net.is_reserved or net[0].packed[0] == 0:
        raise invalid_field(
            where,
            f"{subnet} is a reserved address range; use one such as 10.1.2.0/24 or 192.168.7.0/24",
        )
    return net


def _check_name(kind: str, name: str, field: str) -> None:
    if problem := name_problem(kind, name) if name else "a name is required":
        raise invalid_field(field, problem)


_BREAKS = str.maketrans("", "", "\n\t")


def check_labels(labels: Pairs, field: str) -> None:
    """Validate labels. Raise Rejected if one is invalid or there are too many."""
    if len(labels) > LABEL_LIMIT:
        raise invalid_field(field, f"too many labels: {len(labels)}, the limit is {LABEL_LIMIT}")
    for key, value in labels:
        if not LABEL_KEY.fullmatch(key):
            raise invalid_field(field, f"{key[:80]!r} is not a valid label name")
        if not value.translate(_BREAKS).isprintable():
            raise invalid_field(field, f"{key}: value contains non-printable characters")


def _check_networks(uses: tuple[NetworkUse, ...], field: str) -> None:
    if len(uses) > NETWORKS_LIMIT:
        raise invalid_field(field, f"too many networks: {len(uses)}, the limit is {NETWORKS_LIMIT}")
    seen: set[str] = set()
    for index, use in enumerate(uses):
        where = f"{field}[{index}]"
        _check_name("network", use.network, f"{where}.network")
        if use.network == INGRESS_NETWORK:
            raise invalid_field(
                f"{where}.network",
                f"cannot attach to the built-in {INGRESS_NETWORK!r} network; a service joins it "
                "automatically when it publishes a port in ingress mode",
            )
        if use.network in seen:
            raise invalid_field(f"{where}.network", f"duplicate network {use.network!r}")
        seen.add(use.network)
        if len(use.aliases) > ALIASES_LIMIT:
            count = len(use.aliases)
            raise invalid_field(
                f"{where}.aliases", f"too many aliases: {count}, the limit is {ALIASES_LIMIT}"
            )


def _check_command(run: RunSpec, field: str, engine: str) -> None:
    if engine == PROCESS and not run.command and not run.args:
        reason = (
            f"image {run.image!r} requires a container engine" if run.image else "nothing to run"
        )
        raise invalid_field(
            f"{field}.command", f"{reason}; the 'process' engine requires a command"
        )
    # As in Docker, a single empty string clears the image's entrypoint.
    if (*run.command, *run.args)[:1] == ("",) and (engine == PROCESS or run.command != ("",)):
        raise invalid_field(f"{field}.command", "executable name must not be empty")
    for index, arg in enumerate((*run.command, *run.args)):
        if "\0" in arg:
            raise invalid_field(f"{field}.command[{index}]", "must not contain a NUL character")


def _check_run(run: RunSpec, field: str, engine: str, labels: Pairs) -> None:
    _check_command(run, field, engine)
    size = sum(len(f"{key}={value}".encode()) + 1 for key, value in run.env)
    if size > ENVIRONMENT_LIMIT_BYTES:
        limit = ENVIRONMENT_LIMIT_BYTES
        raise invalid_field(
            f"{field}.env", f"environment is too large: {size} bytes, the limit is {limit}"
        )
    for path, variables in iter_environments(run):
        for name, value in variables:
            if has_ciphertext(value):
                raise invalid_field(f"{field}.{path}.{name}", STILL_ENCRYPTED)
    _check_hooks(run, field, engine)
    check_templates(run, field, labels)


def check_request_id(request: Struct) -> None:
    """Raise Rejected if a mutating request has no valid request ID."""
    request_id = getattr(request, "request_id", "")
    if not request_id:
        raise invalid_field(
            "request_id",
            "required: generate a random ID for each operation and reuse it on retries",
        )
    if len(request_id) > REQUEST_ID_LIMIT:
        raise invalid_field("request_id", f"must be at most {REQUEST_ID_LIMIT} characters")


# Port conflicts within a service or stack. TCP and UDP ports with the same number do not conflict.
def check_ports(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service's ports conflict with each other."""
    published: dict[tuple[int, Protocol, bool], set[str]] = {}
    for index, port in enumerate(spec.ports):
        if port.published is None:
            continue
        _check_not_reserved(port, f"{field}.ports[{index}].published")
        # This is `ports_overlap`, in linear time.
        for is_ipv6 in (":" in port.host_ip,) if port.host_ip else (False, True):
            taken = published.setdefault((port.published, port.protocol, is_ipv6), set())
            address = port.single_ip
            if taken and (not address or "" in taken or address in taken):
                message = f"port {port.published}/{port.protocol.value} is published twice"
                raise invalid_field(f"{field}.ports[{index}].published", message)
            taken.add(address)
    seen: set[ExposedPort] = set()
    for index, exposed in enumerate(spec.exposed):
        if exposed in seen:
            message = f"port {exposed.target}/{exposed.protocol.value} is exposed twice"
            raise invalid_field(f"{field}.exposed[{index}].target", message)
        seen.add(exposed)
    # As in Swarm. Ingress ports are already load balanced.
    is_published = any(port.mode is PortMode.INGRESS for port in spec.ports)
    if spec.endpoint_mode is EndpointMode.DNSRR and is_published:
        raise invalid_field(
            f"{field}.endpoint_mode",
            "'dnsrr' cannot be used with ports published in ingress mode; use 'vip', or publish "
            "them in 'host' mode",
        )


def _check_not_reserved(port: Port, field: str) -> None:
    """Reject a port that is reserved for Skep, even on nodes that do not use it yet."""
    reservation = find_reservation(port.published or 0, port.protocol)
    if reservation is not None and not reservation.is_optional:
        raise invalid_field(field, f"Skep reserves {reservation.description}; publish another port")


def ports_overlap(port: Port, other: Port) -> bool:
    """Return whether two ports with the same number conflict within a single service."""
    if port.host_ip and other.host_ip and (":" in port.host_ip) != (":" in other.host_ip):
        return False
    return not (port.single_ip and other.single_ip) or port.host_ip == other.host_ip


def ports_collide(port: Port, other: Port) -> bool:
    """Return whether two ports with the same number conflict across services.

    Two `host` mode ports do not conflict, because the scheduler places their tasks on different
    nodes.
    """
    return ports_overlap(port, other) and PortMode.INGRESS in (port.mode, other.mode)


def check_shared_ports(
    service: ServiceSpec, published: dict[tuple[int, str], list[tuple[str, Port]]], where: str
) -> None:
    """Raise Rejected if another service of the stack publishes one of this service's ports.

    `published` holds the ports of the services validated so far. This service's ports are added to
    it.
    """
    fixed = [
        ((port.published, port.protocol.value), port)
        for port in service.ports
        if port.published is not None
    ]
    for key, port in fixed:
        for name, other in published.get(key, ()):
            if name != service.name and ports_collide(port, other):
                raise invalid_field(
                    f"{where}.ports", f"port {key[0]}/{key[1]} is already published by {name!r}"
                )
    for key, port in fixed:
        published.setdefault(key, []).append((service.name, port))


def _check_auto_update(spec: ServiceSpec, field: str) -> None:
    """Reject automatic updates for a service that has no tag to follow."""
    if spec.auto_update is None:
        return
    if not spec.auto_update.schedule:
        message = "requires 'schedule', a cron expression such as '0 4 * * *'"
        raise invalid_field(f"{field}.auto_update", message)
    if problem := _find_auto_update_problem(spec):
        raise invalid_field(f"{field}.auto_update", f"has no tag to follow, because {problem}")


def _find_auto_update_problem(spec: ServiceSpec) -> str:
    run = spec.task.run
    if spec.task.engine != DOCKER:
        return "the service runs as a process; remove the key"
    if parse_builtin_image(run.image) is not None:
        return "the image is built or pushed through Skep, and a deploy releases it; remove the key"
    if "@" in run.image or not registry_of(run.image):
        return "the image is pinned to a digest; remove the digest or the key"
    if run.container.pull_policy is PullPolicy.NEVER:
        return "pull_policy is 'never'; remove one of them"
    return ""


def _check_sleep(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service has a minimum of 0, but would not wake for all of its clients."""
    if wakes_on_connection(spec) and (problem := _find_sleep_problem(spec)):
        raise invalid_field(
            f"{field}.autoscale.min_replicas",
            f"cannot be 0, because {problem}, or set the minimum to 1",
        )


def _find_sleep_problem(spec: ServiceSpec) -> str:
    if mode := spec.task.run.container.network_mode:
        return f"connections cannot be held with network mode '{mode[:40]}'; remove the mode"
    if spec.endpoint_mode is EndpointMode.DNSRR:
        return "a service in endpoint mode 'dnsrr' has no address while it sleeps; use mode 'vip'"
    ports: tuple[Port | ExposedPort, ...] = (*spec.ports, *spec.exposed)
    for port in ports:
        if port.protocol is not Protocol.TCP:
            name = f"{port.target}/{port.protocol.value}"
            return f"only TCP connections wake a service; remove port {name}"
        if isinstance(port, Port) and port.mode is PortMode.HOST:
            return f"host-mode port {port.target} is open only while a task runs; use ingress mode"
    if not (spec.task.networks or is_on_ingress(spec)):
        return "nothing could wake the service; add a route, a published port, a network or a queue"
    return ""


def _check_hooks(run: RunSpec, field: str, engine: str) -> None:
    """Raise Rejected if the engine cannot run one of the hooks."""
    for name in ("pre_start", "post_start", "pre_stop"):
        hooks: tuple[Hook, ...] = getattr(run, name)
        if len(hooks) > HOOKS_LIMIT:
            raise invalid_field(
                f"{field}.{name}", f"too many hooks: {len(hooks)}, the limit is {HOOKS_LIMIT}"
            )
        for index, hook in enumerate(hooks):
            where = f"{field}.{name}[{index}]"
            if engine == PROCESS:
                _check_process_hook(hook, where)
            elif hook.image:
                try:
                    parse_image(hook.image)
                except Rejected as error:
                    raise invalid_field(f"{where}.image", str(error)) from None


def _check_process_hook(hook: Hook, field: str) -> None:
    if not hook.command or not hook.command[0]:
        raise invalid_field(f"{field}.command", "'command' is required")
    if hook.user:
        raise invalid_field(
            f"{field}.user",
            "'user' is not supported with the 'process' engine, where hooks run as the service's "
            "user",
        )
    for name, value in (("image", hook.image), ("privileged", hook.is_privileged)):
        if value:
            raise invalid_field(field, f"'{name}' requires a container; use the 'docker' engine")


def _check_health_checks(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a check of the service has no test or cannot have an effect."""
    run, field = spec.task.run, f"{field}.task.run"
    if run.health is not None and not run.health.test and spec.task.engine == PROCESS:
        raise invalid_field(f"{field}.health.test", "must start with NONE, CMD or CMD-SHELL")
    checks = {"ready": run.ready, "leader": run.leader, "safe_to_stop": run.safe_to_stop}
    for name, probe in checks.items():
        if probe is None:
            continue
        if not probe.has_test:
            raise invalid_field(
                f"{field}.{name}.test", "a command, an HTTP probe or a TCP probe is required"
            )
        if any("\0" in word for word in probe.test):
            raise invalid_field(f"{field}.{name}.test", "must not contain a NUL character")
    if run.ready is not None and spec.mode.is_job:
        raise invalid_field(
            f"{field}.ready",
            "a job runs to completion and cannot have a readiness check; remove it",
        )
    if run.safe_to_stop is not None and spec.mode.is_job:
        raise invalid_field(
            f"{field}.safe_to_stop",
            "a job runs to completion and cannot have a safe-to-stop check; remove it",
        )


def _check_members(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service's settings do not let each member keep separate data."""
    if not spec.has_members:
        return
    if spec.mode is not ServiceMode.REPLICATED:
        raise invalid_field(
            f"{field}.has_members",
            f"not supported in mode '{spec.mode.value}', because members are long-running tasks "
            "with slot numbers; use mode 'replicated' or remove it",
        )
    for index, mount in enumerate(spec.task.run.mounts):
        where, target = f"{field}.task.run.mounts[{index}]", mount.target[:80]
        if mount.is_read_only:
            continue
        if mount.project is not None:
            raise invalid_field(
                where,
                f"members cannot write to the relative mount {display(mount.project.path)[:80]}, "
                f"which is one volume for all replicas; use a named volume, as in 'data:{target}', "
                "or add ':ro'",
            )
        if is_anonymous(mount) and not spec.task.scratch_volumes:
            raise invalid_field(
                where,
                f"members would lose the anonymous volume {target} with each task; give it a "
                f"name, as in 'data:{target}', or set 'x-scratch-volumes: true'",
            )
    for name, policy in (("update", spec.update), ("rollback", spec.rollback)):
        if policy.order is UpdateOrder.START_FIRST and (storage := writable_storage_of(spec)):
            raise invalid_field(
                f"{field}.{name}.order",
                f"with start-first, two tasks of a member would write to "
                f"{storage[0].mount.target[:80]} at the same time; remove it",
            )


def _check_order(order: Sequence[Dependency], names: Collection[str], field: str) -> None:
    """Raise Rejected if dependencies name an unknown service or form a cycle."""
    needs: dict[str, list[str]] = {}
    for index, dependency in enumerate(order):
        for name, key in ((dependency.service, "service"), (dependency.on, "on")):
            if name not in names and (key == "service" or dependency.is_required):
                where = f"{field}[{index}].{key}"
                raise invalid_field(where, f"service {name[:60]!r} not found in this stack")
        needs.setdefault(dependency.service, []).append(dependency.on)
    try:
        graphlib.TopologicalSorter(needs).prepare()
    except graphlib.CycleError as error:
        # graphlib lists each dependency before its dependent.
        cycle = " -> ".join(error.args[1][::-1])
        raise invalid_field(field, f"circular dependency: {cycle}") from None
