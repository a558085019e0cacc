"""Builds a network of machines, and removes it afterward."""

from __future__ import annotations

import itertools
import secrets
from pathlib import Path
from typing import TypeVar

from tests.support.netns import Host, Namespace, Switch
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.nat import Nat

N = TypeVar("N", bound=Namespace)

INTERNET, INTERNET_6 = "203.0.113", "2001:db8:1:"
UNITS = ("skep-manager", "skep-agent", "skep-netproxy")
LOG_LINES = 40


class Topology:
    """Switches, routers and machines.

    Attributes:
        internet: The segment of public addresses, 203.0.113.0/24 and 2001:db8:1::/64.
        client: A host on the internet, which is also the default gateway there.
        routers: The NAT in front of each machine that has one.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._prefix = f"skt-{secrets.token_hex(4)}"
        self._namespaces: list[Namespace] = []
        self._public_numbers = itertools.count(10)
        self.routers: dict[SupervisedMachine, Nat] = {}
        self.internet = self.add_switch("internet")
        self.client = self.add_host("client")
        self.client.connect(self.internet, f"{INTERNET}.1/24", f"{INTERNET_6}:1/64")

    def add_switch(self, name: str) -> Switch:
        return self._add(Switch(self._prefix, name))

    def add_host(self, name: str) -> Host:
        """Add a router or client without interfaces."""
        return self._add(Host(self._prefix, name))

    def add_machine(self, name: str) -> SupervisedMachine:
        """Boot a machine without interfaces."""
        machine = self._add(SupervisedMachine(self._prefix, name, self._directory / name))
        machine.power_on()
        return machine

    def add_server(self, name: str) -> SupervisedMachine:
        """Boot a machine with a public address."""
        machine = self.add_machine(name)
        self.connect_to_internet(machine)
        return machine

    def connect_to_internet(self, host: Host, mtu: int = 1500) -> str:
        """Add an interface with the next public address, and return the interface's name."""
        address = f"{INTERNET}.{next(self._public_numbers)}/24"
        return host.connect(self.internet, address, via=self.client.address, mtu=mtu)

    def add_nat(self, name: str, *, is_random: bool = False) -> Nat:
        """Add a home router, which masquerades 192.168.1.0/24 and has no hairpin.

        With `is_random`, it chooses a random source port for each connection.
        """
        nat = self._add(Nat(self._prefix, name, self.add_switch(f"{name}-lan")))
        self.connect_to_internet(nat)
        nat.start(is_random=is_random)
        return nat

    def add_home_server(
        self, name: str, nat: Nat | None = None, mtu: int = 1500
    ) -> SupervisedMachine:
        """Boot a machine behind a NAT, by default a new one. The first address is 192.168.1.10."""
        machine = self.add_machine(name)
        self.routers[machine] = nat or self.add_nat(f"{name}-nat")
        self.routers[machine].attach(machine, mtu)
        return machine

    def add_cloud_server(self, name: str) -> tuple[SupervisedMachine, str]:
        """Boot a machine behind a 1:1 NAT without hairpin. Return it and its public address."""
        nat = self.add_nat(f"{name}-nat")
        machine = self.add_home_server(name, nat)
        nat.forward(machine)
        return machine, nat.address

    def read_logs(self) -> str:
        """Return the end of every daemon's log."""
        return "\n".join(
            f"{machine.name} {unit}: {line}"
            for machine in self._namespaces
            if isinstance(machine, SupervisedMachine)
            for unit in UNITS
            for line in machine.read_log(unit).splitlines()[-LOG_LINES:]
        )

    def remove(self) -> None:
        while self._namespaces:
            self._namespaces.pop().remove()

    def _add(self, namespace: N) -> N:
        self._namespaces.append(namespace)
        return namespace
