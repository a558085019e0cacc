"""Parses the keys that let services find each other: `container_name`, `links`, `external_links`.

Container names and link aliases become network aliases. This module also warns about services that
expect to share a host.
"""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.checks.service import ALIASES_LIMIT
from skep.domain.groups import owner_in
from skep.domain.options.option import with_value
from skep.domain.options.values import DNS_NAME
from skep.domain.own_names import find_checked_names
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import EndpointMode, ServiceSpec
from skep.stackfile import keys, nodes
from skep.stackfile.networks import Networks
from skep.stackfile.order import Order, ParsedDependency
from skep.stackfile.reader import Cursor
from skep.stackfile.warnings import Impact

_MODE = "task.run.container.network_mode"
_SCRIPTS = (".sh", ".py", ".js", ".rb", ".php", "healthcheck")
_SINGLE_NODE = ("node.hostname==", "node.id==")


class _Link(NamedTuple):
    """An entry of `links`. `source` and `target` are service keys."""

    source: str
    target: str
    alias: str
    cursor: Cursor


def connect_peers(
    specs: Iterable[ServiceSpec], cursors: Mapping[str, Cursor], networks: Networks, order: Order
) -> tuple[list[ServiceSpec], Order]:
    """Add the aliases and dependencies that the services' keys imply.

    Args:
        specs: The stack's services.
        cursors: The definition of each service, by its key in the file.
        networks: The stack's networks.
        order: The dependencies from `depends_on`.

    Returns:
        The services in their original order, and all dependencies.
    """
    prefix = f"{networks.stack_name}_"
    peers = _Peers({spec.name.removeprefix(prefix): spec for spec in specs}, networks)
    links = [link for key in peers.specs for link in _read_links(key, cursors[key], peers.specs)]
    for link in links:
        peers.leave_bridge(link.source)
        peers.leave_bridge(link.target)
    for key in peers.specs:
        if (name := _child(cursors[key], "container_name")) is not None:
            peers.add_container_name(key, name)
        for item in _items(cursors[key], "external_links"):
            item.attempt(_check_external_link, None)
    for link in links:
        peers.add_link(link)
    _warn_about_shared_host(peers.specs, cursors)
    for key, spec in peers.specs.items():
        _warn_about_own_name(key, spec, cursors[key])
    return list(peers.specs.values()), _with_links(order, links, prefix)


class _Peers:
    """A stack's services, by their key in the file."""

    def __init__(self, specs: dict[str, ServiceSpec], networks: Networks) -> None:
        self.specs = specs
        self._networks = networks

    def leave_bridge(self, key: str) -> None:
        """Move a linked service from the engine's bridge, which is node-local, to the stack."""
        if self.specs[key].task.run.container.network_mode == "bridge":
            spec = with_value(self.specs[key], _MODE, "")
            spec = with_value(spec, "task.run.container.mac_address", "")
            uses = self._networks.read_attachments(None, key)
            self.specs[key] = with_value(spec, "task.networks", uses)

    def add_container_name(self, key: str, cursor: Cursor) -> None:
        """Make a container name resolve on all of the service's networks."""
        name = cursor.attempt(Cursor.text, "").removeprefix("/")
        if not name:
            return
        networks = self._networks_of(key)
        if not DNS_NAME.fullmatch(name):
            cursor.warn(
                f"'{name[:60]}' is not a valid DNS name and will not resolve; use '{key}'",
                Impact.BROKEN,
            )
        elif name != key and name in self.specs and networks & self._networks_of(name):
            cursor.warn(
                f"'{name}' is also a service, so the name resolves to that service instead",
                Impact.BROKEN,
            )
        else:
            self._add_alias(key, name, networks, cursor)

    def add_link(self, link: _Link) -> None:
        """Make a link's alias resolve on the networks that the two services share."""
        source = self._find_network_owner(link.source)
        shared = self._networks_of(source) & self._networks_of(link.target)
        # Other stacks would see the alias on an external network.
        external = {item.spec.name for item in self._networks.by_key.values() if item.is_external}
        shared = shared - external or shared
        if not shared:
            link.cursor.warn(
                f"'{link.alias}' will not resolve, because '{link.source}' and '{link.target}' "
                "share no network; attach both to a network under 'networks'",
                Impact.BROKEN,
            )
        elif link.alias == link.target:
            return
        elif (owner := self._find_owner(link, shared)) is not None:
            link.cursor.add_deploy_error(
                f"'{link.alias}' already refers to service '{owner}', and an alias applies to the "
                "whole network; choose another alias, or put the services on separate networks"
            )
        else:
            self._add_alias(link.target, link.alias, shared, link.cursor)

    def _find_owner(self, link: _Link, networks: set[str]) -> str | None:
        """Return another service that already has the link's alias on one of the networks."""
        for key, spec in self.specs.items():
            uses = (use for use in spec.task.networks if use.network in networks)
            aliases = (alias.lower() for use in uses for alias in use.aliases)
            if key != link.target and link.alias.lower() in aliases:
                return key
        return None

    def _find_network_owner(self, key: str) -> str:
        """Return the service whose network namespace a service uses, which may be itself."""
        for _ in self.specs:
            owner = owner_in(self.specs[key].task.run.container.network_mode)
            if (owner := owner.removeprefix(f"{self._networks.stack_name}_")) not in self.specs:
                break
            key = owner
        return key

    def _networks_of(self, key: str) -> set[str]:
        return {use.network for use in self.specs[key].task.networks}

    def _add_alias(self, key: str, alias: str, networks: set[str], cursor: Cursor) -> None:
        uses = tuple(
            replace(use, aliases=tuple(dict.fromkeys((*use.aliases, alias))))
            if use.network in networks
            else use
            for use in self.specs[key].task.networks
        )
        if any(len(use.aliases) > ALIASES_LIMIT for use in uses):
            cursor.add_deploy_error(f"service '{key}' has more than {ALIASES_LIMIT} aliases")
        else:
            self.specs[key] = with_value(self.specs[key], "task.networks", uses)


def _child(service: Cursor, name: str) -> Cursor | None:
    entries = service.entries() if isinstance(service.node, nodes.Mapping) else []
    return next((value for key, value in entries if key.text == name and not value.is_null), None)


def _items(service: Cursor, name: str) -> list[Cursor]:
    child = _child(service, name)
    return [] if child is None else child.attempt_list(Cursor.items)


def _read_links(key: str, service: Cursor, specs: Mapping[str, ServiceSpec]) -> Iterator[_Link]:
    for item in _items(service, "links"):
        target, _, alias = item.attempt(Cursor.text, key).strip().partition(":")
        if target not in specs:
            item.warn(
                f"'{(alias or target)[:60]}' will not resolve through this link, because service "
                f"'{target[:60]}' is not part of this deploy{keys.did_you_mean(target, specs)}",
                Impact.BROKEN,
            )
        elif alias and not DNS_NAME.fullmatch(alias):
            item.add_deploy_error(f"'{alias[:60]}' is not a valid DNS name; choose another alias")
        else:
            yield _Link(key, target, alias or target, item)


def _check_external_link(cursor: Cursor) -> None:
    name, _, alias = cursor.text().strip()[:200].partition(":")
    if alias and alias != name:
        cursor.add_deploy_error(
            f"cannot give '{name}' the alias '{alias}', because it is not part of this stack; add "
            "the alias to that service on a network that both share, or use 'extra_hosts'"
        )
    else:
        cursor.warn(
            f"'{name}' resolves only if a Skep service has that name on a network that this "
            "service is attached to; containers that Skep does not run are unreachable by name"
        )


def _with_links(order: Order, links: Iterable[_Link], prefix: str) -> Order:
    """Add a dependency for each link, unless it exists or the links would form a cycle."""
    explicit = {(item.spec.service, item.spec.on): item for item in order}
    combined = dict(explicit)
    for link in links:
        spec = Dependency(service=prefix + link.source, on=prefix + link.target)
        if link.source != link.target:
            combined.setdefault((spec.service, spec.on), ParsedDependency(spec, link.cursor))
    sorter = graphlib.TopologicalSorter[str]()
    for service, dependency in combined:
        sorter.add(service, dependency)
    try:
        sorter.prepare()
    except graphlib.CycleError as error:
        cycle = error.args[1]
        for edge in set(zip(cycle[1:], cycle, strict=False)) - explicit.keys():
            combined[edge].cursor.note("circular link: 'links' will not affect the start order")
        return order
    return tuple(combined[key] for key in sorted(combined))


def _warn_about_shared_host(
    specs: Mapping[str, ServiceSpec], cursors: Mapping[str, Cursor]
) -> None:
    """Warn if services that may communicate through their host can run on different nodes."""
    on_host = [key for key, spec in specs.items() if _is_on_one_host(spec)]
    clients = [
        key
        for key, spec in specs.items()
        if any(host.endswith(":host-gateway") for host in spec.task.run.container.extra_hosts)
    ]
    group = list(dict.fromkeys((*on_host, *clients)))
    pins = {_find_pin(specs[key]) for key in group}
    if on_host and len(group) > 1 and (len(pins) > 1 or "" in pins):
        (_child(cursors[on_host[0]], "network_mode") or cursors[on_host[0]]).warn(
            f"services {', '.join(group)} may run on different nodes, and then cannot reach each "
            "other through localhost or host-gateway; if they need to, give each the same "
            "constraint, such as deploy: {placement: {constraints: [node.hostname == NAME]}}"
        )


def _warn_about_own_name(key: str, spec: ServiceSpec, cursor: Cursor) -> None:
    """Warn if the replicas of a dnsrr service and their health checks may need the same name."""
    run = spec.task.run
    is_single = spec.mode.is_counted and (spec.replicas or 0) < 2
    if spec.endpoint_mode is not EndpointMode.DNSRR or run.health is None or is_single:
        return
    where = _child(cursor, "healthcheck") or cursor
    if names := find_checked_names(spec, run.health.test, run.env):
        where.warn(
            f"the health check uses '{names[0]}', so inside a task that name leads only to the "
            f"task itself; replicas must use 'tasks.{key}' to find each other"
        )
    elif any(word.endswith(_SCRIPTS) for word in " ".join(run.health.test).split()):
        where.warn(
            f"if this script connects to '{key}' while its own task is not listening, it can reach "
            "another replica and pass; make it connect to localhost"
        )


def _is_on_one_host(spec: ServiceSpec) -> bool:
    return spec.task.run.container.network_mode == "host" and spec.mode.is_counted


def _find_pin(spec: ServiceSpec) -> str:
    """Return the constraint that restricts a service to a single node, or ""."""
    constraints = (text.replace(" ", "") for text in spec.task.placement.constraints)
    return next((text for text in constraints if text.startswith(_SINGLE_NODE)), "")
