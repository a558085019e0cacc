"""Converts Docker API requests to Skep specs and changes, rejecting unsupported features.

Keys are matched case-insensitively, as in dockerd, because clients rely on it.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from skep.domain.base import Pairs, lookup, pairs, replace
from skep.domain.checks.service import DRIVER
from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.domain.options.option import find
from skep.domain.options.values import encryption, name_problem
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import Config, Network, Secret, Service
from skep.domain.spec.service import DOCKER, PROCESS, NetworkSpec, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labeled_stack
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.errors import Rejected
from skep.listing.docker import ENCRYPTED_OPTION
from skep.manager.api.dockerapi.core.bodies import (
    get_bool,
    get_str,
    get_str_list,
    get_str_map,
    invalid_field,
)
from skep.manager.api.dockerapi.core.cluster import cluster_spec, is_locked
from skep.manager.api.dockerapi.core.networks import VNI_OPTION
from skep.manager.api.dockerapi.core.nodes import node_availability, node_role
from skep.manager.api.dockerapi.core.predefined_networks import find_predefined_network
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name

E = TypeVar("E", Availability, NodeRole)
F = TypeVar("F", ConfigSpec, SecretSpec)

# Parts of a generated service name, which must be unique and at most 63 characters long.
_STEM_LENGTH = 40
_RANDOM_LENGTH = 8
_TERMINAL_LIMIT = 65_535


# --------------------------------------------------------------------------------------- services


def normalize_spec(view: View, spec: ServiceSpec, service: Service | None = None) -> ServiceSpec:
    """Remove the labels and defaults that exist only for compatibility with Docker clients.

    `service` is the service being updated, if any.
    """
    labels = spec.labels
    if service is not None:
        labels = _strip_stack_label(labels, service.spec.labels, stack_name(view, service))
    return _strip_container_defaults(replace(spec, labels=labels))


def spec_for_new_service(view: View, spec: ServiceSpec) -> ServiceSpec:
    """Select the engine for a new service: containers, unless the cluster runs only processes."""
    workers = [node.description for node in view.all(Node) if node.runs_tasks]
    # An engine that is temporarily unresponsive is listed only in the node's attributes.
    if not workers or any(
        DOCKER in worker.engines or lookup(worker.attributes, DOCKER) for worker in workers
    ):
        return spec
    return _strip_container_defaults(replace(spec, task=replace(spec.task, engine=PROCESS)))


def _strip_container_defaults(spec: ServiceSpec) -> ServiceSpec:
    """Strip the Docker CLI's default container settings from a process spec.

    These are `init: false` and the stack label.
    """
    if spec.task.engine != PROCESS:
        return spec
    run = spec.task.run
    labels = tuple(label for label in run.container.labels if label[0] != STACK_LABEL)
    container = replace(run.container, init=run.container.init or None, labels=labels)
    return replace(spec, task=replace(spec.task, run=replace(run, container=container)))


def generate_name(spec: ServiceSpec, id_: str) -> str:
    """Generate a name for an unnamed service from its image and a random suffix."""
    image = spec.task.run.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    stem = re.sub("[^A-Za-z0-9]+", "-", image).strip("-")[:_STEM_LENGTH]
    return f"{stem or 'service'}-{id_[:_RANDOM_LENGTH]}"


def network_name(view: View, ref: str) -> str:
    """Return the name of a network that a client refers to by ID or name."""
    network = view.get(Network, ref) or find_predefined_network(ref)
    return ref if network is None else network.name


def _strip_stack_label(labels: Pairs, stored: Pairs, stack: str) -> Pairs:
    """Remove the stack label if it was only added for display to Docker clients."""
    is_added = bool(stack) and lookup(stored, STACK_LABEL) is None
    return tuple(label for label in labels if not (is_added and label == (STACK_LABEL, stack)))


# --------------------------------------------------------------------------------------- networks


def network_spec(body: Mapping[str, Any]) -> NetworkSpec:
    """Parse a network create request, or raise Rejected if it is invalid or unsupported."""
    driver = get_str(body, "Driver") or DRIVER
    if driver != DRIVER:
        reason = (
            f"the '{driver[:40]}' driver is limited to a single host; use '{DRIVER}' instead "
            f"(docker: -d {DRIVER})"
        )
        raise invalid_field("Driver", reason)
    if get_str(body, "Scope") not in ("", "swarm", "global"):
        raise invalid_field(
            "Scope", "networks always span all nodes; omit this field or set it to 'swarm'"
        )
    for name, reason in _UNSUPPORTED_NETWORK_FIELDS.items():
        if find(body, name):
            raise invalid_field(name, reason)
    if find(body, "EnableIPv4") is False:
        raise invalid_field("EnableIPv4", "IPv4 cannot be disabled; omit this field")
    options = dict(get_str_map(body, "Options"))
    if VNI_OPTION in options:
        raise invalid_field(
            f"Options.{VNI_OPTION}", "the VXLAN ID is assigned by the cluster; omit this field"
        )
    value = options.pop(ENCRYPTED_OPTION, "false")
    is_encrypted = encryption(value)
    if is_encrypted is None:
        raise invalid_field(
            f"Options.{ENCRYPTED_OPTION}", f"invalid value '{value[:40]}': must be true or false"
        )
    subnet, gateway = _parse_ipam(body)
    return NetworkSpec(
        name=get_str(body, "Name"),
        driver=DRIVER,
        subnet=subnet,
        gateway=gateway,
        is_internal=get_bool(body, "Internal"),
        is_attachable=get_bool(body, "Attachable"),
        is_encrypted=is_encrypted,
        labels=get_str_map(body, "Labels"),
        options=pairs(options),
    )


_UNSUPPORTED_NETWORK_FIELDS = {
    "EnableIPv6": "only IPv4 is supported; omit this field",
    "Ingress": "the cluster has a built-in ingress network for published ports; omit this field",
    "ConfigOnly": "config-only networks are not supported",
    "ConfigFrom.Network": (
        "copying the configuration from another network is not supported; specify it directly"
    ),
    "IPAM.Options": "IPAM options are not supported; omit this field",
}


def _parse_ipam(body: Mapping[str, Any]) -> tuple[str, str]:
    """Return the requested subnet and gateway."""
    if get_str(body, "IPAM.Driver") not in ("", "default"):
        raise invalid_field("IPAM.Driver", "custom IPAM drivers are not supported; omit this field")
    ranges = find(body, "IPAM.Config") or []
    if not isinstance(ranges, list):
        raise invalid_field("IPAM.Config", "must be a list")
    if len(ranges) > 1:
        raise invalid_field("IPAM.Config", "only one IPv4 subnet per network is supported")
    if not ranges:
        return "", ""
    for name in ("IPRange", "AuxiliaryAddresses", "AuxAddress"):
        if find(ranges[0], name):
            reason = (
                "not supported, because any address in the subnet can be assigned to a task; use "
                "a smaller subnet instead"
            )
            raise invalid_field(f"IPAM.Config[0].{name}", reason)
    return get_str(ranges[0], "Subnet"), get_str(ranges[0], "Gateway")


# ----------------------------------------------------------------------------- configs and secrets


def config_spec(body: Mapping[str, Any]) -> ConfigSpec:
    """Parse a config create request, or raise Rejected if it is invalid."""
    return ConfigSpec(
        name=get_str(body, "Name"),
        data=_decode_data(body),
        labels=get_str_map(body, "Labels"),
        is_template=_is_template(body),
    )


def secret_spec(body: Mapping[str, Any]) -> SecretSpec:
    """Parse a secret create request, or raise Rejected if it is invalid or unsupported."""
    if find(body, "Driver.Name"):
        reason = "secret drivers are not supported; omit this field and provide the data instead"
        raise invalid_field("Driver", reason)
    return SecretSpec(
        name=get_str(body, "Name"),
        data=_decode_data(body),
        labels=get_str_map(body, "Labels"),
        is_template=_is_template(body),
    )


def stack_from_labels(labels: Pairs) -> str:
    """Return the stack named by the labels, or "" if it is not a valid stack name."""
    stack = labeled_stack(labels)
    return "" if name_problem("stack", stack) else stack


def extract_stack(spec: F) -> tuple[F, str]:
    """Move the stack label out of a new config or secret, and return the spec and the stack.

    If the label is missing or is not a valid stack name, the spec is unchanged and the stack is "".
    """
    stack = stack_from_labels(spec.labels)
    if not stack:
        return spec, ""
    labels = tuple(label for label in spec.labels if label[0] != STACK_LABEL)
    return replace(spec, labels=labels), stack


def is_unchanged(row: Config | Secret, desired: ConfigSpec | SecretSpec) -> bool:
    """Return whether a submitted spec matches the row. Empty data means "unchanged"."""
    labels = _strip_stack_label(desired.labels, row.spec.labels, row.stack)
    return (
        desired.name in ("", row.name)
        and desired.data in (b"", row.spec.data)
        and desired.is_template == row.spec.is_template
        and labels == row.spec.labels
    )


def _decode_data(body: Mapping[str, Any]) -> bytes:
    """Decode the Data field as strictly as dockerd does.

    Swarmpit sends plain text first, and only encodes it if the error starts with "illegal base64
    data".
    """
    text = get_str(body, "Data").translate(str.maketrans("", "", "\r\n"))
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        message = (
            "illegal base64 data; Data must be standard base64 (with '+' and '/') including padding"
        )
        raise Rejected(message, field="Data") from None


def _is_template(body: Mapping[str, Any]) -> bool:
    name = get_str(body, "Templating.Name")
    if name not in ("", "golang"):
        raise invalid_field(
            "Templating.Name", f"unknown templating driver '{name[:40]}'; must be 'golang'"
        )
    return bool(name)


# -------------------------------------------------------------------------- nodes and the cluster


@dataclass(frozen=True, kw_only=True)
class NodeChange:
    """The requested changes to a node. None or () means no change."""

    role: NodeRole | None = None
    availability: Availability | None = None
    labels_set: Pairs = ()
    labels_removed: tuple[str, ...] = ()


def node_change(node: Node, body: Mapping[str, Any]) -> NodeChange:
    """Compare a node with a submitted spec. Omitted fields stay unchanged.

    Raises:
        Rejected: A value is invalid, or the availability of a manager-only node would change.
    """
    role = _changed_choice(NodeRole, body, "Role", node_role(node))
    availability = _changed_choice(Availability, body, "Availability", node_availability(node))
    if availability is not None and not node.runs_tasks:
        reason = (
            f"node {node.name} is a manager-only node and cannot run tasks; must remain 'drain'"
        )
        raise invalid_field("Availability", reason)
    has_labels = any(key.lower() == "labels" for key in body)
    desired, current = dict(get_str_map(body, "Labels")), dict(node.labels)
    return NodeChange(
        role=role,
        availability=availability,
        labels_set=pairs(desired.items() - current.items()),
        labels_removed=tuple(key for key in current if has_labels and key not in desired),
    )


def _changed_choice(kind: type[E], body: Mapping[str, Any], name: str, current: E) -> E | None:
    """Return the requested value, or None if it equals the current one."""
    text = get_str(body, name).lower() or current.value
    try:
        desired = kind(text)
    except ValueError:
        choices = ", ".join(member.value for member in kind)
        raise invalid_field(
            name, f"invalid value '{text[:40]}': must be one of {choices}"
        ) from None
    return None if desired is current else desired


@dataclass(frozen=True, kw_only=True)
class SwarmChange:
    """The requested changes to the cluster.

    `autolock` is None if unchanged. A nonzero `rotation_count` requests a new root certificate.
    """

    autolock: bool | None = None
    rotation_count: int = 0


def swarm_change(view: View, body: Mapping[str, Any]) -> SwarmChange:
    """Compare the cluster's settings with a submitted spec. Omitted or empty fields are ignored.

    Raises:
        Rejected: The spec changes a setting that Skep does not support.
    """
    name = "EncryptionConfig.AutoLockManagers"
    autolock = None if find(body, name) is None else get_bool(body, name)
    current = cluster_spec(view)
    _validate_unchanged(current, body, "")
    # As in Swarm, this is a counter, and only a value different from the last one triggers a
    # rotation.
    name = "CAConfig.ForceRotate"
    count = find(body, name) or 0
    if not isinstance(count, int) or count < 0:
        raise invalid_field(name, "must be a non-negative integer that changes with each rotation")
    return SwarmChange(
        autolock=None if autolock is is_locked(view) else autolock,
        rotation_count=0 if count == find(current, name) else count,
    )


_CHANGEABLE = frozenset(("encryptionconfig.autolockmanagers", "caconfig.forcerotate"))


def _validate_unchanged(current: Any, desired: Mapping[str, Any], path: str) -> None:
    for key, value in desired.items():
        field, current_value = f"{path}{key}", find(current, key)
        # Clients send null or an empty value for fields they do not set, and zero for fields that
        # have no value.
        if field.lower() in _CHANGEABLE or value in (None, "", []) or not (value or current_value):
            continue
        if isinstance(value, Mapping):
            _validate_unchanged(current_value or {}, value, f"{field}.")
        elif value != current_value:
            reason = (
                "cannot be set"
                if current_value is None
                else f"cannot be changed from {current_value}"
            )
            raise invalid_field(field, f"{reason} through the Docker API; omit this field")


# ------------------------------------------------------------------------------------------- exec


def exec_spec(body: Mapping[str, Any]) -> ExecSpec:
    """Parse an exec create request, or raise Rejected if it is invalid or unsupported."""
    argv = get_str_list(body, "Cmd")
    if not argv:
        raise invalid_field("Cmd", "no exec command specified")
    if find(body, "Privileged"):
        raise invalid_field(
            "Privileged",
            "not supported, because commands run with the task's privileges; omit this field",
        )
    env = (entry.partition("=") for entry in get_str_list(body, "Env"))
    return ExecSpec(
        argv=argv,
        is_tty=get_bool(body, "Tty"),
        has_input=get_bool(body, "AttachStdin"),
        user=get_str(body, "User"),
        working_dir=get_str(body, "WorkingDir"),
        env=pairs((name, value) for name, _, value in env),
        size=_size(body),
    )


def terminal_size(rows: Any, columns: Any) -> TerminalSize:
    """Return a terminal size, or raise Rejected if it is out of range."""
    if not all(isinstance(size, int) and 0 < size <= _TERMINAL_LIMIT for size in (rows, columns)):
        raise Rejected(
            f"invalid terminal size: rows and columns must be between 1 and {_TERMINAL_LIMIT}"
        )
    return TerminalSize(rows=rows, columns=columns)


def _size(body: Mapping[str, Any]) -> TerminalSize | None:
    match find(body, "ConsoleSize"):
        case None | [] | [0, 0]:
            return None
        case [rows, columns]:
            return terminal_size(rows, columns)
    raise invalid_field("ConsoleSize", "must be a list of two numbers: rows and columns")
