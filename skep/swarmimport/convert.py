"""Convert Swarm objects to Skep specs, with one Skep stack per Swarm stack.

Stack files are the only format in which Skep accepts complete service definitions. Each service
that is not in a stack therefore gets its own, so that it can be migrated separately.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from skep.domain.base import Pairs, pairs, replace
from skep.domain.messages.endpoints import SERVICE_PORTS
from skep.domain.options.values import FILE_NAME, NAME_LIMIT, name_problem
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.listing.docker import ENCRYPTED_OPTION
from skep.manager.api.dockerapi.core.networks import VNI_OPTION
from skep.manager.api.dockerapi.core.requests import config_spec, network_spec, secret_spec
from skep.stackfile.networks import DEFAULT
from skep.swarmimport.inventory import Row, Swarm
from skep.swarmimport.services import (
    ImportedService,
    read_leniently,
    read_service,
    without_stack_labels,
)

S = TypeVar("S", NetworkSpec, ConfigSpec, SecretSpec)

Reference = tuple[str, str]
"""The kind and name of a network, config or secret."""

# The label on node-local predefined networks, such as "host".
_PREDEFINED = "com.docker.swarm.predefined"


@dataclass(frozen=True, kw_only=True)
class ImportedStack:
    """A converted stack and its services, with their original names in the Swarm."""

    spec: StackSpec
    services: tuple[ImportedService, ...]


@dataclass(frozen=True, kw_only=True)
class Conversion:
    """The objects of a Swarm, converted to Skep specs."""

    stacks: tuple[ImportedStack, ...] = ()
    networks: Mapping[str, NetworkSpec] = field(default_factory=dict)
    configs: Mapping[str, ConfigSpec] = field(default_factory=dict)
    secrets: Mapping[str, SecretSpec] = field(default_factory=dict)
    owners: Mapping[Reference, str] = field(default_factory=dict)
    """The owning stack of each network, config and secret, by kind and name. Objects without an
    owner are shared.
    """
    labels: Mapping[str, Pairs] = field(default_factory=dict)
    """Node labels, by node name."""
    unsupported: tuple[str, ...] = ()
    """Unsupported objects and settings, except for the settings of converted services."""
    unused: tuple[str, ...] = ()
    """Configs and secrets that no service uses."""


def convert(swarm: Swarm) -> Conversion:
    """Convert a Swarm's services, networks, configs, secrets and node labels."""
    unsupported: list[str] = []
    services = _services(swarm, unsupported)
    used = {
        stack: set(references(item.spec for item in stack_services))
        for stack, stack_services in services.items()
    }
    rows = {
        "network": list(_network_rows(swarm)),
        "config": [row["Spec"] for row in swarm.configs],
        "secret": [row["Spec"] for row in swarm.secrets],
    }
    owners, unused = {}, []
    for kind, kind_rows in rows.items():
        for row in kind_rows:
            reference, stack = (kind, row["Name"]), (row.get("Labels") or {}).get(STACK_LABEL, "")
            # A stack file creates only the objects that the stack uses.
            if reference in used.get(stack, ()):
                owners[reference] = stack
            if kind != "network" and not any(reference in item for item in used.values()):
                unused.append(f"{kind} {row['Name']}")
    for kind in ("config", "secret"):
        rows[kind] = [row for row in rows[kind] if f"{kind} {row['Name']}" not in unused]
    networks = _specs("network", rows["network"], network_spec, unsupported)
    return Conversion(
        stacks=tuple(_stack(*item, networks, owners) for item in services.items()),
        networks=networks,
        configs=_specs("config", rows["config"], config_spec, unsupported),
        secrets=_specs("secret", rows["secret"], secret_spec, unsupported),
        owners=owners,
        labels=_labels(swarm, services),
        unsupported=tuple(unsupported),
        unused=tuple(unused),
    )


def _labels(swarm: Swarm, services: Mapping[str, list[ImportedService]]) -> dict[str, Pairs]:
    """Return each node's labels, plus the label that reassigns the Swarm's ports to Skep services.

    Without that label, netproxy treats Docker like any other host process and does not take over
    its ports.
    """
    published = {
        port.published
        for stack_services in services.values()
        for service in stack_services
        for port in service.spec.ports
        if port.published is not None
    }
    ports = {SERVICE_PORTS: ",".join(map(str, sorted(published)))} if published else {}
    labels = {
        swarm.hostname(node["ID"]): pairs({**(node["Spec"].get("Labels") or {}), **ports})
        for node in swarm.nodes
    }
    return {name: node_labels for name, node_labels in labels.items() if node_labels}


def _stack(
    name: str,
    services: list[ImportedService],
    networks: Mapping[str, NetworkSpec],
    owners: Mapping[Reference, str],
) -> ImportedStack:
    owned = [
        networks[network_name]
        for network_name in sorted(networks)
        if owners.get(("network", network_name)) == name
    ]
    specs, default = tuple(service.spec for service in services), f"{name}_{DEFAULT}"
    if default not in networks and ("network", default) in references(specs):
        # For services that are not attached to any network in the Swarm.
        owned.append(NetworkSpec(name=default))
    return ImportedStack(
        spec=StackSpec(name=name, services=specs, networks=tuple(owned)), services=tuple(services)
    )


def references(services: Iterable[ServiceSpec]) -> Iterator[Reference]:
    """Yield the networks, configs and secrets that the services use."""
    for service in services:
        task = service.task
        yield from (("network", use.network) for use in task.networks)
        yield from (("config", use.name) for use in task.run.configs)
        yield from (("secret", use.name) for use in task.run.secrets)


# --------------------------------------------------------------------------------------- services


def _services(swarm: Swarm, unsupported: list[str]) -> dict[str, list[ImportedService]]:
    """Convert the services and group them by stack name."""
    stacks: dict[str, list[ImportedService]] = {}
    # Process standalone services last, so that existing stacks keep their names.
    for row in sorted(swarm.services, key=lambda row: (not _stack_of(row), row["Spec"]["Name"])):
        source = row["Spec"]["Name"]
        stack = _stack_of(row) or _unique_name(_derive_stack_name(source), stacks)
        taken = {service.spec.name for service in stacks.get(stack, ())}
        name = _unique_name(f"{stack}_{source.removeprefix(f'{stack}_')}", taken)
        # The stack name is used as a file name.
        if problem := name_problem("service", name):
            unsupported.append(f"service {source} was skipped: {problem}")
            continue
        service, problems = read_service(swarm, row, stack, name)
        if service is None:
            unsupported += (f"service {source} was skipped: {problem}" for problem in problems)
        else:
            stacks.setdefault(stack, []).append(service)
    return stacks


def _stack_of(row: Row) -> str:
    """Return the name of a service's stack, or "" if it has none."""
    return str((row["Spec"].get("Labels") or {}).get(STACK_LABEL, ""))


def _derive_stack_name(name: str) -> str:
    """Derive a stack name from a service name, short enough that "STACK_SERVICE" is valid."""
    return name[: max(NAME_LIMIT - len(name) - 1, 1)].rstrip("-_")


def _unique_name(name: str, taken: Container[str]) -> str:
    """Return the name, with a numeric suffix if it is already taken."""
    candidate, number = name, 2
    while candidate in taken:
        candidate, number = f"{name}-{number}", number + 1
    return candidate


# --------------------------------------------------------------- networks, configs and secrets


def _specs(
    kind: str, rows: Iterable[Row], read: Callable[[Any], S], unsupported: list[str]
) -> dict[str, S]:
    specs = {}
    for row in rows:
        if not FILE_NAME.fullmatch(row["Name"]):
            unsupported.append(f"{kind} {row['Name']!r}: not a valid name in Skep")
            continue
        spec, problems = read_leniently(read, row)
        unsupported += (f"{kind} {row['Name']}: {problem}" for problem in problems)
        if spec is not None:
            specs[spec.name] = replace(spec, labels=without_stack_labels(spec.labels))
    return specs


def _network_rows(swarm: Swarm) -> Iterator[Row]:
    """Yield the Swarm's networks with the subnets that the user originally requested.

    The network list shows allocated subnets, including automatic ones. The requested subnets appear
    only in the network attachments of tasks.
    """
    requested = {
        attachment["Network"]["ID"]: attachment["Network"]["Spec"]
        for task in swarm.tasks
        for attachment in task.get("NetworksAttachments") or ()
    }
    for row in swarm.networks:
        if row.get("Ingress") or _PREDEFINED in (row.get("Labels") or {}):
            continue
        options = dict(row.get("Options") or {})
        options.pop(VNI_OPTION, None)
        if ENCRYPTED_OPTION in options:
            # Docker enables encryption regardless of the option's value.
            options[ENCRYPTED_OPTION] = ""
        network = {**row, "Options": options}
        if row["Id"] in requested:
            ranges = (requested[row["Id"]].get("IPAMOptions") or {}).get("Configs") or ()
            network["IPAM"] = {
                "Config": [{**config, "IPRange": config.get("Range")} for config in ranges]
            }
        yield network
