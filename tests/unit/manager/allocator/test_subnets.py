"""Further subnets of full networks."""

from __future__ import annotations

from skep.domain.base import NetworkId, replace
from skep.domain.rows.objects import Cluster, Network
from skep.domain.spec.service import NetworkSpec
from skep.manager.allocator.core.subnets import expand_network
from skep.manager.store.core.tables import Tables


def grown(name: str, owner: str, *subnets: str) -> Network:
    first, *more = subnets
    spec = NetworkSpec(name=name)
    row = Network(id=NetworkId(name), name=name, spec=spec, vni=1, subnet=first, owner=owner)
    return replace(row, more_subnets=tuple(more))


def test_the_networks_of_one_deployer_grow_up_to_a_part_of_the_clusters_addresses() -> None:
    """They keep their subnets, so that a few tasks could have taken all, one network after the
    other."""
    tables = Tables()
    tables.put(Cluster(id="c1", block=32, address_pools=("10.0.0.0/16",)))
    for number in range(3):
        wide = f"10.0.{(number + 1) * 16}.0/20"
        tables.put(grown(f"old{number}", "dora", f"10.0.{number}.0/24", wide))
    full = grown("full", "dora", "10.0.3.0/24")
    tables.put(full)
    found, _ = expand_network(tables, full, None)
    assert isinstance(found, Network)
    assert found.more_subnets == ("10.0.64.0/20",)
    tables.put(found)
    last = grown("last", "dora", "10.0.4.0/24")
    tables.put(last)
    why, _ = expand_network(tables, last, None)
    assert isinstance(why, str)
    assert "networks owned by dora are limited to 25%" in why
    for owner in ("eve", ""):
        assert isinstance(expand_network(tables, replace(last, owner=owner), None)[0], Network)
