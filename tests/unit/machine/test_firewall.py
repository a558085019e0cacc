"""Tests for the firewall rules that `skep init` and `skep node add` offer."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from skep.domain.base import NodeId
from skep.domain.mesh import MeshLocation
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.machine.remote import firewall
from skep.machine.remote.firewall import Candidate, Rules
from tests.support.local_cluster import ROOT

# The user decides whether to enable a firewall, and the last reload applies all rules.
NOT_OFFERED = {"ufw allow 22/tcp", "ufw --force enable", "firewall-cmd --reload"}


def record(script: str, directory: Path) -> list[str]:
    """Return the firewall commands that a script runs."""
    for name in ("ufw", "firewall-cmd"):
        (directory / name).write_text(f'#!/bin/sh\necho "{name} $*"\n')
        (directory / name).chmod(0o755)
    environ = {"PATH": str(directory)}
    return subprocess.check_output(("/bin/sh", "-c", script), env=environ, text=True).splitlines()


@pytest.mark.parametrize("kind", [firewall.UFW, firewall.FIREWALLD])
def test_rules_are_those_of_the_guide(kind: str, tmp_path: Path) -> None:
    page = (ROOT / "docs/guides/firewalls.md").read_text()
    section = page.partition(f"\n## Set up {kind}\n")[2].partition("\n## ")[0]
    documented = record("".join(re.findall(r"(?m)^    .*\n", section)), tmp_path)
    rules = Rules(("203.0.113.10", "203.0.113.11"), is_new=True)
    offered = record(firewall.format_script(firewall.list_commands(kind, rules)), tmp_path)
    assert set(offered) & NOT_OFFERED <= {"firewall-cmd --reload"}
    assert set(offered) - NOT_OFFERED == set(documented) - NOT_OFFERED


def make_node(name: str, address: str, mesh: MeshLocation | None, control: str = "") -> Node:
    description = NodeDescription(hostname=name, address=address, mesh=mesh)
    return Node(
        id=NodeId(name),
        name=name,
        role=NodeRole.WORKER,
        description=description,
        control_address=control and f"{control}:7410",
    )


@pytest.mark.parametrize("location", [None, MeshLocation()])
@pytest.mark.parametrize("network", ["192.168.1", "203.0.113"])
def test_control_ports_are_open_only_to_nodes(location: MeshLocation | None, network: str) -> None:
    manager = make_node("m1", f"{network}.1", location, f"{network}.1")
    own, others = firewall.plan_join(Candidate(f"{network}.2", location), [manager])
    assert (own.peers, own.public_ports) == ((f"{network}.1",), {"tcp": ("80", "443")})
    assert (others["m1"].peers, others["m1"].public_ports) == ((f"{network}.2",), {})


def test_translated_addresses_replace_private_ones() -> None:
    location = MeshLocation(public_addresses=("203.0.113.1",))
    manager = make_node("m1", "10.0.0.1", location, "203.0.113.1")
    candidate = Candidate("10.0.0.2", MeshLocation(public_addresses=("198.51.100.2:4500",)))
    own, others = firewall.plan_join(candidate, [manager])
    assert (own.peers, others["m1"].peers) == (("203.0.113.1",), ("198.51.100.2",))
    assert not others["m1"].public_ports


def test_node_behind_nat_needs_ports_that_are_open_to_everyone() -> None:
    manager = make_node("m1", "203.0.113.1", MeshLocation(), "203.0.113.1")
    worker = make_node("w1", "203.0.113.2", MeshLocation())
    _, others = firewall.plan_join(Candidate("192.168.1.5", MeshLocation()), [manager, worker])
    assert firewall.describe(others["m1"]) == "7410/tcp and 7410,51820/udp from anywhere"
    assert firewall.describe(others["w1"]) == "51820/udp from anywhere"
    home = make_node("w2", "192.168.1.5", MeshLocation())
    own, _ = firewall.plan_join(Candidate("203.0.113.2", MeshLocation()), [manager, home])
    assert (own.peers, own.public_ports["udp"]) == (("203.0.113.1",), ("51820",))
