"""Converts requests of Docker's clients to Skep's specs and changes. What Skep can't do is refused.

Keys are found in any case, as in dockerd: clients rely on it.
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
from skep.domain.spec.service import DOCKER, PROCESS, NetworkSpec, RunSpec, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labelled_stack
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.errors import Rejected
from skep.listing.docker import ENCRYPTED_OPTION
from skep.manager.dockerapi.core.bodies import list_at, refuse, text_at, texts_at, truth_at
from skep.manager.dockerapi.core.cluster import cluster_spec, is_locked
from skep.manager.dockerapi.core.networks import VNI_OPTION
from skep.manager.dockerapi.core.nodenetworks import node_network
from skep.manager.dockerapi.core.nodes import node_availability, node_role
from skep.manager.services.revisions import stack_name
from skep.manager.store.core.tables import View

E = TypeVar("E", Availability, NodeRole)
F = TypeVar("F", ConfigSpec, SecretSpec)

# Of a service's name: at most 63 letters, which are unique enough.
_STEM_LENGTH = 40
_RANDOM_LENGTH = 8
_TERMINAL_LIMIT = 65_535


# --------------------------------------------------------------------------------------- services


def own_spec(view: View, spec: ServiceSpec, service: Service | None = None) -> ServiceSpec:
    """A spec that a client has posted, without the label of the stack, which the gateway has added
    for clients. `service` is the one that is to be changed."""
    labels = spec.labels
    if service is not None:
        labels = _own_labels(labels, service.spec.labels, stack_name(view, service))
    return _without_extras(replace(spec, labels=labels))


def new_spec(view: View, spec: ServiceSpec) -> ServiceSpec:
    """The spec of a new service, which is for containers, or for processes in a cluster that has
    nothing else."""
    workers = [node.description for node in view.all(Node) if node.runs_tasks]
    # A node's engine that doesn't answer just now is in its notes alone.
    if not workers or any(
        DOCKER in worker.engines or lookup(worker.notes, DOCKER) for worker in workers
    ):
        return spec
    run = replace(spec.task.run, stop_signal=spec.task.run.stop_signal or RunSpec().stop_signal)
    return _without_extras(replace(spec, task=replace(spec.task, engine=PROCESS, run=run)))


def _without_extras(spec: ServiceSpec) -> ServiceSpec:
    """The spec without what the `docker` command sends for containers though nobody has asked for
    it: that they have no init process, and the label of their stack."""
    if spec.task.engine != PROCESS:
        return spec
    run = spec.task.run
    labels = tuple(each for each in run.container.labels if each[0] != STACK_LABEL)
    container = replace(run.container, init=run.container.init or None, labels=labels)
    return replace(spec, task=replace(spec.task, run=replace(run, container=container)))


def new_name(spec: ServiceSpec, id_: str) -> str:
    """A name for a service whose client leaves that to the server: of its image, and random."""
    image = spec.task.run.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    stem = re.sub("[^A-Za-z0-9]+", "-", image).strip("-")[:_STEM_LENGTH]
    return f"{stem or 'service'}-{id_[:_RANDOM_LENGTH]}"


def network_name(view: View, ref: str) -> str:
    """The name of a network that a client names by its id, or by its name."""
    network = view.get(Network, ref) or node_network(ref)
    return ref if network is None else network.name


def _own_labels(labels: Pairs, before: Pairs, stack: str) -> Pairs:
    """The labels without that of the stack, if the gateway has added it."""
    is_added = bool(stack) and lookup(before, STACK_LABEL) is None
    return tuple(each for each in labels if not (is_added and each == (STACK_LABEL, stack)))


# --------------------------------------------------------------------------------------- networks


def network_spec(body: Mapping[str, Any]) -> NetworkSpec:
    """The network that a client wants to create. Raises Rejected."""
    driver = text_at(body, "Driver") or DRIVER
    if driver != DRIVER:
        why = (
            f"'{driver[:40]}' networks are of one machine; choose '{DRIVER}' (docker: -d {DRIVER})"
        )
        raise refuse("Driver", why)
    if text_at(body, "Scope") not in ("", "swarm", "global"):
        raise refuse("Scope", "networks span all nodes; leave it out, or write 'swarm'")
    for name, why in _NOT_OF_NETWORKS.items():
        if find(body, name):
            raise refuse(name, why)
    if find(body, "EnableIPv4") is False:
        raise refuse("EnableIPv4", "networks have IPv4 addresses; leave it out")
    options = dict(texts_at(body, "Options"))
    if VNI_OPTION in options:
        raise refuse(f"Options.{VNI_OPTION}", "the cluster chooses it; leave it out")
    word = options.pop(ENCRYPTED_OPTION, "false")
    is_encrypted = encryption(word)
    if is_encrypted is None:
        raise refuse(f"Options.{ENCRYPTED_OPTION}", f"'{word[:40]}' is neither true nor false")
    subnet, gateway = _range(body)
    return NetworkSpec(
        name=text_at(body, "Name"),
        driver=DRIVER,
        subnet=subnet,
        gateway=gateway,
        is_internal=truth_at(body, "Internal"),
        is_attachable=truth_at(body, "Attachable"),
        is_encrypted=is_encrypted,
        labels=texts_at(body, "Labels"),
        options=pairs(options),
    )


_NOT_OF_NETWORKS = {
    "EnableIPv6": "networks have IPv4 addresses only; leave it out",
    "Ingress": "the cluster has its own network for published ports; leave it out",
    "ConfigOnly": "networks that only hold settings for others are not supported",
    "ConfigFrom.Network": "settings can't be taken from another network; write them here",
    "IPAM.Options": "the cluster gives addresses itself, without options; leave them out",
}


def _range(body: Mapping[str, Any]) -> tuple[str, str]:
    """The subnet and the gateway that are asked for."""
    if text_at(body, "IPAM.Driver") not in ("", "default"):
        raise refuse("IPAM.Driver", "the cluster gives addresses itself; leave it out")
    ranges = find(body, "IPAM.Config") or []
    if not isinstance(ranges, list):
        raise refuse("IPAM.Config", "it must be a list")
    if len(ranges) > 1:
        raise refuse("IPAM.Config", "a network has one subnet, of IPv4 addresses")
    if not ranges:
        return "", ""
    for name in ("IPRange", "AuxiliaryAddresses", "AuxAddress"):
        if find(ranges[0], name):
            why = "any address of the subnet may be given to a task; choose a smaller subnet"
            raise refuse(f"IPAM.Config[0].{name}", why)
    return text_at(ranges[0], "Subnet"), text_at(ranges[0], "Gateway")


# ----------------------------------------------------------------------------- configs and secrets


def config_spec(body: Mapping[str, Any]) -> ConfigSpec:
    """The config that a client wants to create. Raises Rejected."""
    return ConfigSpec(
        name=text_at(body, "Name"),
        data=_data(body),
        labels=texts_at(body, "Labels"),
        is_template=_is_template(body),
    )


def secret_spec(body: Mapping[str, Any]) -> SecretSpec:
    """The secret that a client wants to create. Raises Rejected."""
    if find(body, "Driver.Name"):
        why = "secrets are kept by the managers, not by plugins; leave it out and send the data"
        raise refuse("Driver", why)
    return SecretSpec(
        name=text_at(body, "Name"),
        data=_data(body),
        labels=texts_at(body, "Labels"),
        is_template=_is_template(body),
    )


def named_stack(labels: Pairs) -> str:
    """The stack that a client's labels name; "" if that can't be a stack's name."""
    stack = labelled_stack(labels)
    return "" if name_problem("stack", stack) else stack


def with_stack(spec: F) -> tuple[F, str]:
    """A new config or secret, and the stack that it is of, "" for none. Skep's own field replaces
    the label, if its value can be a stack's name."""
    stack = named_stack(spec.labels)
    if not stack:
        return spec, ""
    labels = tuple(each for each in spec.labels if each[0] != STACK_LABEL)
    return replace(spec, labels=labels), stack


def is_unchanged(row: Config | Secret, wanted: ConfigSpec | SecretSpec) -> bool:
    """Whether a posted spec is that of the row. One without data leaves them as they are."""
    labels = _own_labels(wanted.labels, row.spec.labels, row.stack)
    return (
        wanted.name in ("", row.name)
        and wanted.data in (b"", row.spec.data)
        and wanted.is_template == row.spec.is_template
        and labels == row.spec.labels
    )


def _data(body: Mapping[str, Any]) -> bytes:
    """The content, as strictly read as by dockerd: Swarmpit sends plain text first, and encodes it
    when the answer begins with these words."""
    text = text_at(body, "Data").translate(str.maketrans("", "", "\r\n"))
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        why = "illegal base64 data; encode Data by the alphabet with '+' and '/', with padding"
        raise Rejected(why, field="Data") from None


def _is_template(body: Mapping[str, Any]) -> bool:
    name = text_at(body, "Templating.Name")
    if name not in ("", "golang"):
        raise refuse("Templating.Name", f"'{name[:40]}' is not known; write 'golang'")
    return bool(name)


# -------------------------------------------------------------------------- nodes and the cluster


@dataclass(frozen=True, kw_only=True)
class NodeChange:
    """A client's changes of a node; None or () where it is as wanted."""

    role: NodeRole | None = None
    availability: Availability | None = None
    labels_set: Pairs = ()
    labels_removed: tuple[str, ...] = ()


def node_change(node: Node, body: Mapping[str, Any]) -> NodeChange:
    """The differences between a node and a posted spec, in which absent parts stay as they are.
    Raises Rejected."""
    role = _choice(NodeRole, body, "Role", node_role(node))
    availability = _choice(Availability, body, "Availability", node_availability(node))
    if availability is not None and not node.runs_tasks:
        why = f"node {node.name} is a manager that never runs tasks; leave it at 'drain'"
        raise refuse("Availability", why)
    has_labels = any(key.lower() == "labels" for key in body)
    wanted, before = dict(texts_at(body, "Labels")), dict(node.labels)
    return NodeChange(
        role=role,
        availability=availability,
        labels_set=pairs(wanted.items() - before.items()),
        labels_removed=tuple(key for key in before if has_labels and key not in wanted),
    )


def _choice(kind: type[E], body: Mapping[str, Any], name: str, present: E) -> E | None:
    """The wanted value, if it differs from the present one."""
    text = text_at(body, name).lower() or present.value
    try:
        wanted = kind(text)
    except ValueError:
        known = ", ".join(each.value for each in kind)
        raise refuse(name, f"'{text[:40]}' is not known; choose one of {known}") from None
    return None if wanted is present else wanted


@dataclass(frozen=True, kw_only=True)
class SwarmChange:
    """A client's changes of the cluster. `autolock` None leaves it as it is; with a
    `rotation_count` there is to be a new root certificate."""

    autolock: bool | None = None
    rotation_count: int = 0


def swarm_change(view: View, body: Mapping[str, Any]) -> SwarmChange:
    """The differences between the cluster's settings and a posted spec. What is absent or empty
    stays as it is. Raises Rejected for settings that Skep doesn't have."""
    name = "EncryptionConfig.AutoLockManagers"
    autolock = None if find(body, name) is None else truth_at(body, name)
    present = cluster_spec(view)
    _check_same(present, body, "")
    # As in a Swarm, it is a counter, and only another value than the last one means something.
    name = "CAConfig.ForceRotate"
    count = find(body, name) or 0
    if not isinstance(count, int) or count < 0:
        raise refuse(name, "it must be a whole number, and another one for each rotation")
    return SwarmChange(
        autolock=None if autolock is is_locked(view) else autolock,
        rotation_count=0 if count == find(present, name) else count,
    )


_CHANGEABLE = frozenset(("encryptionconfig.autolockmanagers", "caconfig.forcerotate"))


def _check_same(present: Any, wanted: Mapping[str, Any], path: str) -> None:
    for key, value in wanted.items():
        field, known = f"{path}{key}", find(present, key)
        # Clients write None or nothing for what they don't set, and zero where there is no value.
        if field.lower() in _CHANGEABLE or value in (None, "", []) or not (value or known):
            continue
        if isinstance(value, Mapping):
            _check_same(known or {}, value, f"{field}.")
        elif value != known:
            fixed = "it can't be set" if known is None else f"it is {known} and can't be changed"
            raise refuse(field, f"{fixed} by Docker's API; leave it out")


# --------------------------------------------------------------------------------------- programs


def program_spec(body: Mapping[str, Any]) -> ExecSpec:
    """The program that a client wants to run in a task. Raises Rejected."""
    argv = list_at(body, "Cmd")
    if not argv:
        raise refuse("Cmd", "no exec command specified")
    if find(body, "Privileged"):
        raise refuse("Privileged", "a program in a task has the rights of that task; leave it out")
    env = (each.partition("=") for each in list_at(body, "Env"))
    return ExecSpec(
        argv=argv,
        is_tty=truth_at(body, "Tty"),
        has_input=truth_at(body, "AttachStdin"),
        user=text_at(body, "User"),
        working_dir=text_at(body, "WorkingDir"),
        env=pairs((name, value) for name, _, value in env),
        size=_size(body),
    )


def terminal_size(rows: Any, columns: Any) -> TerminalSize:
    """The size of a client's terminal. Raises Rejected."""
    if not all(isinstance(each, int) and 0 < each <= _TERMINAL_LIMIT for each in (rows, columns)):
        raise Rejected(f"a terminal has 1 to {_TERMINAL_LIMIT} rows and columns")
    return TerminalSize(rows=rows, columns=columns)


def _size(body: Mapping[str, Any]) -> TerminalSize | None:
    match find(body, "ConsoleSize"):
        case None | [] | [0, 0]:
            return None
        case [rows, columns]:
            return terminal_size(rows, columns)
    raise refuse("ConsoleSize", "it must be a list of the numbers of rows and columns")
