"""Checks of this machine alone: its addresses, kernel, ports, disks and Docker configuration."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import socket
from dataclasses import dataclass, field

from skep.discovery.layout import AGENT, MANAGER, NETPROXY, PORTS, Addresses, Layout
from skep.domain import mesh
from skep.domain.address import (
    DOCKER_PORT,
    IMAGES_PORT,
    READINESS_PORT,
    WEB_UI_PORT,
    is_plain_ip,
    is_public,
)
from skep.domain.rows.nodes import OverlayPorts
from skep.errors import Rejected
from skep.machine.preflight.own_address import is_translated
from skep.manager.api.preflight.core.verdict import Findings
from skep.netproxy.kernel.adapters.requirements import find_mtu, find_support
from skep.netproxy.kernel.links.core.overlay_plan import VXLAN_OVERHEAD
from skep.netproxy.kernel.wireguard.adapters.device import detect_driver
from skep.netproxy.kernel.wireguard.adapters.port import is_udp_port_taken
from skep.nodesetup import host
from skep.runtime.routes import is_local_address
from skep.worker.engine.docker.adapters import setup
from skep.worker.engine.docker.core.daemonfile import with_runtime

# The smallest MTU that every IPv4 host must support.
MIN_TASK_MTU = 576
# Enough for certificates, state files and the start of a manager's journal.
MIN_FREE_BYTES = 16 << 20
HAIRPIN_TIMEOUT_S = 3.0
_WILDCARDS = ("0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The node that a command is about to set up."""

    addresses: Addresses
    is_manager: bool
    is_first: bool = False
    """Whether the node creates the cluster."""
    mesh_mtu: int = 0
    ports: OverlayPorts = field(default_factory=OverlayPorts)


def check_machine(paths: Layout, node: NodePlan) -> Findings:
    """Check everything that does not involve other machines."""
    findings = Findings()
    if _check_addresses(node, findings):
        _check_mtu(node, findings)
        _check_tcp_ports(node, findings)
    _check_kernel(node, findings)
    _check_wireguard(node, findings)
    _check_installation(paths, node, findings)
    if not findings.errors:
        _advise(node, findings)
    return findings


def _check_addresses(node: NodePlan, findings: Findings) -> bool:
    """Return whether the addresses are usable."""
    advertised, listening, data = node.addresses[:3]
    flag = "--advertise-addr" if data == advertised else "--data-path-addr"
    if ":" in data and not node.mesh_mtu:
        remedy = "use --mesh" if node.is_first else "use a cluster created with 'skep init --mesh'"
        findings.errors.append(
            f"{data} is an IPv6 address, but a cluster without a mesh requires IPv4 between its "
            f"nodes; specify an IPv4 address with {flag}, or {remedy}"
        )
    elif not is_plain_ip(data) or not find_mtu(data):
        remedy = "--public-addr" if node.mesh_mtu else "--public-addr, which requires a mesh"
        findings.errors.append(
            f"{flag} {data}: no interface of this machine has this address; use one that 'ip -br "
            f"addr' lists. For the public address of a NAT, use {remedy}"
        )
    elif node.is_manager and (advertised in _WILDCARDS or not is_plain_ip(advertised)):
        findings.errors.append(
            f"--advertise-addr {advertised}: other machines cannot connect to this address; use "
            "one that 'ip -br addr' lists"
        )
    elif node.is_manager and not is_local_address(listening):
        findings.errors.append(
            f"the manager cannot listen on {listening}, because no interface of this machine has "
            "this address; set --listen-addr to one that 'ip -br addr' lists"
        )
    return not findings.errors


def _check_mtu(node: NodePlan, findings: Findings) -> None:
    mtu = find_mtu(node.addresses.data)
    required = tunnel_packet_bytes(node) or MIN_TASK_MTU + VXLAN_OVERHEAD
    if mtu >= required:
        return
    remedy = "raise it, or use another interface"
    fitting = mesh.find_max_mtu(mtu, node.addresses.data)
    if node.mesh_mtu and fitting >= mesh.MIN_MTU:
        flag = f"--mesh-mtu {fitting}"
        action = (
            f"add {flag}" if node.is_first else f"run 'skep cluster update {flag}' on a manager"
        )
        remedy = f"raise it, or {action}"
    findings.errors.append(
        f"the interface with the address {node.addresses.data} has an MTU of {mtu}, but this "
        f"cluster requires at least {required}; {remedy}"
    )


def tunnel_packet_bytes(node: NodePlan) -> int:
    """Return the size of the largest packet that the node sends in a mesh, or 0 without a mesh."""
    overhead = mesh.OVERHEAD_IPV6 if ":" in node.addresses.data else mesh.OVERHEAD_IPV4
    return node.mesh_mtu and node.mesh_mtu + overhead


def _check_tcp_ports(node: NodePlan, findings: Findings) -> None:
    own = "0.0.0.0" if node.mesh_mtu else node.addresses.data
    # The daemons exit if they cannot bind a port without a feature name.
    ports = [
        (own, PORTS.agent_metrics, ""),
        (own, PORTS.netproxy_metrics, ""),
        (own, IMAGES_PORT, "cluster images, backups and volume moves"),
        ("0.0.0.0", READINESS_PORT, "the readiness URL"),
    ]
    for listening in _list_manager_hosts(node.addresses) if node.is_manager else ():
        ports += [(listening, p, "") for p in (PORTS.control, PORTS.raft, PORTS.manager_metrics)]
        ports += [
            (listening, DOCKER_PORT, "the Docker API"),
            (listening, WEB_UI_PORT, "the web UI"),
        ]
    for address, port, feature in ports:
        try:
            _listen(address, port).close()
        except OSError as error:
            state = "in use" if error.errno == errno.EADDRINUSE else f"unusable ({error.strerror})"
            effect = f", so {feature} will not work on this node" if feature else ""
            findings.add(
                f"TCP port {port} is {state}{effect}; stop the process that 'ss -tlnp sport "
                f"{port}' lists",
                is_error=not feature,
            )
    # Without a mesh, the manager's own agent connects to the advertised address.
    must_work = not node.mesh_mtu or not is_translated(node.addresses.advertised)
    if node.is_manager and must_work and not findings.errors:
        _check_own_manager(node.addresses, findings)


def _list_manager_hosts(addresses: Addresses) -> tuple[str, ...]:
    """Return the addresses that the manager will listen on."""
    return (addresses.listening, *filter(is_local_address, addresses.also_listening))


def _listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, port), family=family, dualstack_ipv6=address == "::")


def _check_own_manager(addresses: Addresses, findings: Findings) -> None:
    """Try the advertised address, with a socket in place of the manager."""
    target = (addresses.advertised, PORTS.control)
    is_behind_nat = is_translated(addresses.advertised)
    try:
        with _listen(addresses.listening if is_behind_nat else target[0], PORTS.control) as server:
            server.settimeout(HAIRPIN_TIMEOUT_S)
            with socket.create_connection(target, HAIRPIN_TIMEOUT_S):
                server.accept()[0].close()
    except OSError as error:
        remedy = "allow the port in this machine's firewall"
        if is_behind_nat:
            remedy = (
                "check --advertise-addr, --listen-addr and the firewall. Behind NAT, use a mesh: "
                f"skep init --mesh --public-addr {target[0]}"
            )
        findings.errors.append(
            f"this machine cannot reach its own manager at {target[0]} on TCP port {target[1]} "
            f"({error.strerror or error}); {remedy}"
        )


def _check_kernel(node: NodePlan, findings: Findings) -> None:
    support = find_support(None if node.mesh_mtu else node.ports.vxlan)
    if support.problem:
        findings.errors.append(f"this machine cannot isolate service networks: {support.problem}")
    if support.is_vxlan_port_taken:
        findings.errors.append(
            f"UDP port {node.ports.vxlan} is in use by a program that cannot share it with Skep's "
            f"VXLAN devices; stop the program that 'ss -ulnp sport {node.ports.vxlan}' lists, or "
            "use a mesh, which does not need this port"
        )


def _check_wireguard(node: NodePlan, findings: Findings) -> None:
    is_mesh, port = bool(node.mesh_mtu), node.ports.wireguard
    effect = "a mesh cannot work" if is_mesh else "this node cannot run tasks on encrypted networks"
    # After a mere warning, the setup continues and starts netproxy.
    driver, reason = detect_driver(needs_restart=not is_mesh)
    choices = ""
    if is_mesh and node.is_first and is_public(node.addresses.data):
        choices = (
            ". Alternatively, select a private network with --advertise-addr, or accept "
            "unencrypted traffic between tasks with --no-mesh"
        )
    if driver is None:
        findings.add(f"{effect}: {reason}{choices}", is_error=is_mesh)
    elif is_mesh and driver.kind != "wireguard":
        findings.warnings.append(
            "the kernel does not support WireGuard, so all traffic between nodes goes through "
            "wireguard-go, which is slow (about 0.3 Gbit/s); run 'modprobe wireguard' if the "
            "module is available"
        )
    if is_udp_port_taken(port):
        action = "add" if node.is_first else "use a cluster that was created with"
        findings.add(
            f"UDP port {port} is in use by another program, such as a VPN, so {effect}; move that "
            f"program to another port, or {action} --wireguard-port PORT{choices}",
            is_error=is_mesh,
        )


def _check_installation(paths: Layout, node: NodePlan, findings: Findings) -> None:
    units = (*((MANAGER,) if node.is_manager else ()), NETPROXY, AGENT)
    if problem := host.units_problem(paths, *units):
        findings.errors.append(problem)
    states = (paths.agent_state, paths.netproxy_state, paths.manager_state)
    for directory in (paths.config, *states[: 2 + node.is_manager]):
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        disk = os.statvfs(existing)
        if disk.f_flag & os.ST_RDONLY:
            findings.errors.append(f"{existing} is read-only; mount it read-write")
        elif disk.f_blocks and disk.f_bfree * disk.f_frsize < MIN_FREE_BYTES:
            findings.errors.append(f"the disk that holds {existing} is full; free some space")
    if host.docker_address():
        try:
            with contextlib.suppress(FileNotFoundError):
                with_runtime(setup.DAEMON_FILE.read_text(), setup.PROGRAM)
        except (Rejected, OSError, UnicodeError) as error:
            findings.errors.append(f"{setup.DAEMON_FILE}: {error}; fix the file")


def _advise(node: NodePlan, findings: Findings) -> None:
    addresses = node.addresses
    if not node.mesh_mtu and is_public(addresses.data):
        remedy = "run 'skep leave --force' and" if node.is_first else "create a cluster with"
        findings.warnings.append(
            f"{addresses.data} is a public address, and traffic between nodes is neither encrypted "
            f"nor authenticated; we recommend a mesh, which is both: {remedy} 'skep init --mesh'. "
            "Alternatively, use a private network with --advertise-addr"
        )
    if node.is_first and ipaddress.ip_address(addresses.advertised).is_loopback:
        findings.warnings.append(
            f"no other machine can join, because {addresses.advertised} is a loopback address"
        )
    elif node.is_first and node.mesh_mtu and not is_public(addresses.advertised):
        findings.warnings.append(
            f"only machines that can reach {addresses.advertised} can join; if this machine is "
            f"behind NAT, forward TCP ports {PORTS.control} and {PORTS.raft} and UDP port "
            f"{node.ports.wireguard} to it, and create the cluster with --public-addr IP"
        )
    if ":" in addresses.data and not host.has_route(host.EXTERNAL_ADDRESS):
        findings.warnings.append(
            "this machine has no IPv4 route, so its tasks can reach other tasks but not the "
            "internet; keep services that need the internet off it with a placement constraint"
        )
