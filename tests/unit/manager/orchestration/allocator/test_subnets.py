"""Expansion of full networks with additional subnets."""

from __future__ import annotations

from skep.domain.base import NetworkId, replace
from skep.domain.rows.objects import Cluster, Network
from skep.domain.spec.service import NetworkSpec
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.allocator.core.subnets import expand_network


def network_with_subnets(name: str, owner: str, *subnets: str) -> Network:
    first, *more = subnets
    spec = NetworkSpec(name=name)
    row = Network(id=NetworkId(name), name=name, spec=spec, vni=1, subnet=first, owner=owner)
    return replace(row, extra_subnets=tuple(more))


def test_network_expansion_is_limited_per_owner() -> None:
    """Networks keep their subnets, so without a limit a few tasks could exhaust the pool."""
    tables = Tables()
    tables.put(Cluster(id="c1", block=32, address_pools=("10.0.0.0/16",)))
    for number in range(3):
        wide = f"10.0.{(number + 1) * 16}.0/20"
        tables.put(network_with_subnets(f"old{number}", "dora", f"10.0.{number}.0/24", wide))
    full = network_with_subnets("full", "dora", "10.0.3.0/24")
    tables.put(full)
    expanded, _ = expand_network(tables, full, None)
    assert isinstance(expanded, Network)
    assert expanded.extra_subnets == ("10.0.64.0/20",)
    tables.put(expanded)
    last = network_with_subnets("last", "dora", "10.0.4.0/24")
    tables.put(last)
    error, _ = expand_network(tables, last, None)
    assert isinstance(error, str)
    assert "networks owned by dora are limited to 25%" in error
    for owner in ("eve", ""):
        assert isinstance(expand_network(tables, replace(last, owner=owner), None)[0], Network)
