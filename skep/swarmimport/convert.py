"""Converts a Swarm's objects to Skep's specs, one stack for each of the Swarm's.

Stack files are the only form in which Skep takes whole services, so those without a stack get one
of their own, and each can be moved alone.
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
from skep.manager.dockerapi.core.networks import VNI_OPTION
from skep.manager.dockerapi.core.requests import config_spec, network_spec, secret_spec
from skep.stackfile.networks import DEFAULT
from skep.swarmimport.inventory import Row, Swarm
from skep.swarmimport.services import ReadService, read_leniently, read_service, without_labels

S = TypeVar("S", NetworkSpec, ConfigSpec, SecretSpec)

Reference = tuple[str, str]
"""The kind and name of a network, config or secret."""

# The label of a node's own networks, such as "host".
_PREDEFINED = "com.docker.swarm.predefined"


@dataclass(frozen=True, kw_only=True)
class FoundStack:
    """A stack, and its services with their names in the Swarm."""

    spec: StackSpec
    services: tuple[ReadService, ...]


@dataclass(frozen=True, kw_only=True)
class Found:
    """The objects of a Swarm that can be taken over. `owners` has the stack of each network, config
    and secret that belongs to one, by kind and name; the others are shared. `labels` are those of
    nodes, by name. `left_out` lists what Skep doesn't support of anything but the stacks' services,
    and `unused` the configs and secrets that no service has."""

    stacks: tuple[FoundStack, ...] = ()
    networks: Mapping[str, NetworkSpec] = field(default_factory=dict)
    configs: Mapping[str, ConfigSpec] = field(default_factory=dict)
    secrets: Mapping[str, SecretSpec] = field(default_factory=dict)
    owners: Mapping[Reference, str] = field(default_factory=dict)
    labels: Mapping[str, Pairs] = field(default_factory=dict)
    left_out: tuple[str, ...] = ()
    unused: tuple[str, ...] = ()


def convert(swarm: Swarm) -> Found:
    """Convert everything."""
    left_out: list[str] = []
    services = _services(swarm, left_out)
    used = {
        stack: set(references(each.spec for each in of_stack))
        for stack, of_stack in services.items()
    }
    rows = {
        "network": list(_network_rows(swarm)),
        "config": [row["Spec"] for row in swarm.configs],
        "secret": [row["Spec"] for row in swarm.secrets],
    }
    owners, unused = {}, []
    for kind, of_kind in rows.items():
        for row in of_kind:
            reference, stack = (kind, row["Name"]), (row.get("Labels") or {}).get(STACK_LABEL, "")
            # What its own stack doesn't use isn't created by the stack's file.
            if reference in used.get(stack, ()):
                owners[reference] = stack
            if kind != "network" and not any(reference in each for each in used.values()):
                unused.append(f"{kind} {row['Name']}")
    for kind in ("config", "secret"):
        rows[kind] = [row for row in rows[kind] if f"{kind} {row['Name']}" not in unused]
    networks = _specs("network", rows["network"], network_spec, left_out)
    return Found(
        stacks=tuple(_stack(*each, networks, owners) for each in services.items()),
        networks=networks,
        configs=_specs("config", rows["config"], config_spec, left_out),
        secrets=_specs("secret", rows["secret"], secret_spec, left_out),
        owners=owners,
        labels=_labels(swarm, services),
        left_out=tuple(left_out),
        unused=tuple(unused),
    )


def _labels(swarm: Swarm, services: Mapping[str, list[ReadService]]) -> dict[str, Pairs]:
    """The nodes' own labels, and the one that lets Skep's services have the Swarm's ports: to
    netproxy, Docker is another program, whose ports are left to it."""
    published = {
        port.published
        for of_stack in services.values()
        for service in of_stack
        for port in service.spec.ports
        if port.published is not None
    }
    ports = {SERVICE_PORTS: ",".join(map(str, sorted(published)))} if published else {}
    labels = {
        swarm.hostname(node["ID"]): pairs({**(node["Spec"].get("Labels") or {}), **ports})
        for node in swarm.nodes
    }
    return {name: found for name, found in labels.items() if found}


def _stack(
    name: str,
    services: list[ReadService],
    networks: Mapping[str, NetworkSpec],
    owners: Mapping[Reference, str],
) -> FoundStack:
    own = [networks[each] for each in sorted(networks) if owners.get(("network", each)) == name]
    specs, default = tuple(service.spec for service in services), f"{name}_{DEFAULT}"
    if default not in networks and ("network", default) in references(specs):
        # For services that are on no network in the Swarm.
        own.append(NetworkSpec(name=default))
    return FoundStack(
        spec=StackSpec(name=name, services=specs, networks=tuple(own)), services=tuple(services)
    )


def references(services: Iterable[ServiceSpec]) -> Iterator[Reference]:
    """The networks, configs and secrets that services use."""
    for service in services:
        task = service.task
        yield from (("network", use.network) for use in task.networks)
        yield from (("config", use.name) for use in task.run.configs)
        yield from (("secret", use.name) for use in task.run.secrets)


# --------------------------------------------------------------------------------------- services


def _services(swarm: Swarm, left_out: list[str]) -> dict[str, list[ReadService]]:
    """The services by the names of their stacks."""
    found: dict[str, list[ReadService]] = {}
    # Those without a stack take names that are left.
    for row in sorted(swarm.services, key=lambda row: (not _stack_of(row), row["Spec"]["Name"])):
        source = row["Spec"]["Name"]
        stack = _stack_of(row) or _free(_short(source), found)
        taken = {service.spec.name for service in found.get(stack, ())}
        name = _free(f"{stack}_{source.removeprefix(f'{stack}_')}", taken)
        # The stack's name becomes that of a file.
        if problem := name_problem("service", name):
            left_out.append(f"service {source}, as a whole: {problem}")
            continue
        service, problems = read_service(swarm, row, stack, name)
        if service is None:
            left_out += (f"service {source}, as a whole: {problem}" for problem in problems)
        else:
            found.setdefault(stack, []).append(service)
    return found


def _stack_of(row: Row) -> str:
    """The name of a service's stack; "" if it has none."""
    return str((row["Spec"].get("Labels") or {}).get(STACK_LABEL, ""))


def _short(name: str) -> str:
    """A stack's name for a service, which both stand in the service's new name."""
    return name[: max(NAME_LIMIT - len(name) - 1, 1)].rstrip("-_")


def _free(name: str, taken: Container[str]) -> str:
    """The name, with a number if it is taken."""
    found, number = name, 2
    while found in taken:
        found, number = f"{name}-{number}", number + 1
    return found


# --------------------------------------------------------------- networks, configs and secrets


def _specs(
    kind: str, rows: Iterable[Row], read: Callable[[Any], S], left_out: list[str]
) -> dict[str, S]:
    found = {}
    for row in rows:
        if not FILE_NAME.fullmatch(row["Name"]):
            left_out.append(f"{kind} {row['Name']!r}: this can't be a name in Skep")
            continue
        spec, problems = read_leniently(read, row)
        left_out += (f"{kind} {row['Name']}: {problem}" for problem in problems)
        if spec is not None:
            found[spec.name] = replace(spec, labels=without_labels(spec.labels))
    return found


def _network_rows(swarm: Swarm) -> Iterator[Row]:
    """The services' networks as they were asked for. The API lists the subnets that they have;
    only tasks show whether these were asked for."""
    asked = {
        each["Network"]["ID"]: each["Network"]["Spec"]
        for task in swarm.tasks
        for each in task.get("NetworksAttachments") or ()
    }
    for row in swarm.networks:
        if row.get("Ingress") or _PREDEFINED in (row.get("Labels") or {}):
            continue
        options = dict(row.get("Options") or {})
        options.pop(VNI_OPTION, None)
        if ENCRYPTED_OPTION in options:
            # For Docker, any value means that it is.
            options[ENCRYPTED_OPTION] = ""
        found = {**row, "Options": options}
        if row["Id"] in asked:
            ranges = (asked[row["Id"]].get("IPAMOptions") or {}).get("Configs") or ()
            found["IPAM"] = {"Config": [{**at, "IPRange": at.get("Range")} for at in ranges]}
        yield found
