"""Tests for the commands that reconcile the Gluster volume with the managers' directive."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.pool import Brick, StorageDirective
from skep.worker.storage.core.gluster import (
    VolumeInfo,
    accuse,
    brick_port,
    connected_peers,
    failure_reason,
    firewall_rules,
    foreign_volumes,
    have_same_clients,
    is_at,
    is_behind,
    next_command,
    read_peers,
    read_volume,
    why_not_replace,
)

BRICK_DIRECTORY = "/store"
VOLUME_INFO = """<?xml version="1.0"?><cliOutput><volInfo><volumes><volume><name>skep</name>
<status>1</status><bricks><brick uuid="u">a:/store<name>a:/store</name><isArbiter>0</isArbiter>
</brick></bricks><options><option><name>client.ssl</name><value>on</value></option></options>
</volume></volumes></volInfo></cliOutput>"""


def bricks(*addresses: str) -> tuple[Brick, ...]:
    return tuple(Brick(node_id=NodeId(f"id-{address}"), address=address) for address in addresses)


def directive_for(*addresses: str) -> StorageDirective:
    return StorageDirective(
        bricks=bricks(*addresses),
        serial=1,
        applied=0,
        coordinator_id=NodeId(f"id-{addresses[0]}"),
        members=bricks(*"abcde"),
    )


class FakeGluster:
    """A minimal model of Gluster's state."""

    def __init__(self) -> None:
        self.volume: VolumeInfo | None = None
        self.peers: set[str] = set()
        self.is_growing = False

    def reconcile(self, directive: StorageDirective) -> list[str]:
        commands = []
        while command := next_command(
            directive, BRICK_DIRECTORY, self.volume, self.peers, is_growing=self.is_growing
        ):
            self.execute(command)
            # Omit the long list of options.
            commands.append(" ".join(command[:2] if command[1] == "set" else command))
        return commands

    def execute(self, command: tuple[str, ...]) -> None:
        match command:
            case ("peer", "probe", address):
                self.peers.add(address)
            case ("peer", "detach", address, "force"):
                self.peers.discard(address)
            case ("volume", "create", "skep", *arguments):
                self.volume = VolumeInfo(tuple(m for m in arguments if ":" in m), False, {})
            case ("volume", "set", "skep", *settings) if self.volume:
                options = dict(zip(settings[::2], settings[1::2], strict=True))
                self.volume = self.volume._replace(options={**self.volume.options, **options})
            case ("volume", "start", "skep") if self.volume:
                self.volume = self.volume._replace(is_started=True)
            case ("volume", "add-brick", "skep", "replica", "3", "arbiter", "1", *arguments):
                assert self.volume is not None
                added = (*self.volume.bricks, *(m for m in arguments if ":" in m))
                self.volume = self.volume._replace(bricks=added)
                self.is_growing = True
            case ("volume", "replace-brick", "skep", old, new, "commit", "force"):
                assert self.volume is not None
                after = tuple(new if brick == old else brick for brick in self.volume.bricks)
                self.volume = self.volume._replace(bricks=after)
            case _:
                raise AssertionError(command)


def test_volume_grows_from_one_brick_to_three_and_replaces_one() -> None:
    machine = FakeGluster()
    assert machine.reconcile(directive_for("a")) == [
        *("volume create skep a:/store force", "volume set", "volume start skep")
    ]
    # Add both bricks at once, because two replicas alone are prone to split-brain.
    assert machine.reconcile(directive_for("a", "b", "c")) == [
        *("volume set", "peer probe b", "peer probe c"),
        "volume add-brick skep replica 3 arbiter 1 b:/store c:/store force",
    ]
    # Until the new bricks are complete, nodes read from the first one.
    assert machine.reconcile(directive_for("a", "b", "c")) == []
    machine.is_growing = False
    assert machine.reconcile(directive_for("a", "b", "c")) == ["volume set"]
    assert machine.reconcile(directive_for("a", "d", "c")) == [
        *("peer probe d", "volume replace-brick skep b:/store d:/store commit force"),
        "peer detach b force",
    ]
    assert machine.reconcile(directive_for("a", "d", "c")) == []


def test_new_bricks_are_complete_once_all_clients_write_to_them() -> None:
    def status(*copies: str) -> str:
        clients = [
            "".join(f"<client><hostname>{host}:49{n}</hostname></client>" for host in copy)
            for n, copy in enumerate(copies)
        ]
        nodes = "".join(
            f"<node><clientsStatus>{client_list}</clientsStatus></node>" for client_list in clients
        )
        return f"<cliOutput>{nodes}</cliOutput>"

    assert have_same_clients(status("abb", "bab", "bba"))
    # A client on the old bricks, a client that is switching over, and an unresponsive brick.
    assert not have_same_clients(status("abc", "ab", "ab"))
    assert not have_same_clients(status("aab", "ab", "ab"))
    assert not have_same_clients(status("ab", "ab"))


def test_pending_counters_are_incremented() -> None:
    assert accuse(b"", is_directory=False) == bytes((0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0))
    # After a heal, Gluster subtracts the count that it had read.
    assert accuse(bytes(11) + b"\x02", is_directory=True) == bytes((*[0] * 7, 1, 0, 0, 0, 3))


def test_volume_is_encrypted_and_restricted_to_members_before_start() -> None:
    machine = FakeGluster()
    machine.execute(next_command(directive_for("a"), BRICK_DIRECTORY, None, ()))
    command = next_command(directive_for("a"), BRICK_DIRECTORY, machine.volume, ())
    command_line = " ".join(command)
    assert "server.ssl on" in command_line
    # Otherwise, other nodes would wait for the locks held by a lost node.
    assert "server.tcp-user-timeout 6" in command_line
    assert "auth.ssl-allow id-a,id-b,id-c,id-d,id-e" in command_line


def test_cli_output_is_parsed() -> None:
    assert read_volume(VOLUME_INFO) == VolumeInfo(("a:/store",), True, {"client.ssl": "on"})
    assert read_volume("<cliOutput><opRet>-1</opRet></cliOutput>") is None
    assert read_peers("<a><hostnames><hostname>b</hostname></hostnames></a>") == {"b"}
    peers = "<p><peer><hostname>{}</hostname><connected>{}</connected></peer></p>"
    assert connected_peers(peers.format("b", 1)) == ("b",)
    assert connected_peers(peers.format("b", 0)) == ()
    assert is_behind(bytes(11) + b"\x01")
    assert not is_behind(bytes(12))
    assert foreign_volumes(["skep", "mine"]) == ("mine",)
    assert (
        failure_reason("peer probe: failed: Probe returned\n with 107") == "Probe returned with 107"
    )


@pytest.mark.parametrize(
    ("statuses", "pending", "expected"),
    [
        (("Connected", "Connected", "Connected"), 0, ""),
        # The lost brick may have data that another brick is missing.
        (("Connected", "Connected", "Connected"), 3, "3 files are waiting to be healed"),
        (("Connected", "Connected", "-"), 0, "c:/store is not connected"),
    ],
)
def test_brick_is_replaced_only_if_no_other_needs_it(
    statuses: tuple[str, ...], pending: int, expected: str
) -> None:
    bricks = "".join(
        f"<brick><name>{name}:/store</name><status>{status}</status>"
        f"<numberOfEntriesInHealPending>{pending if name == 'a' else '-'}"
        "</numberOfEntriesInHealPending></brick>"
        for name, status in zip("abc", statuses, strict=True)
    )
    summary = f"<cliOutput><healInfo><bricks>{bricks}</bricks></healInfo></cliOutput>"
    assert why_not_replace(summary, "b:/store") == expected
    assert is_at("fd00::1:/store", ["fd00::1"])
    assert not is_at("10.0.0.1:/store", ["10.0.0.10"])


def test_only_cluster_nodes_can_reach_management_and_brick_ports() -> None:
    port = brick_port("/usr/sbin/glusterfsd\0--process-name\0brick\0--brick-port\x0055328\0")
    assert port == 55328
    rules = firewall_rules(["10.0.0.2", "10.0.0.1", "fd00::1"], {port, 24007})
    assert "tcp dport { 24007, 55328 } ip saddr != { 10.0.0.1, 10.0.0.2 } drop" in rules
    assert "tcp dport { 24007, 55328 } ip6 saddr != { fd00::1 } drop" in rules
    assert "meta nfproto ipv6 tcp dport { 24007 } drop" in firewall_rules(["10.0.0.1"], {24007})


@pytest.mark.parametrize("count", [1, 3])
def test_new_volume_is_created_with_all_bricks(count: int) -> None:
    command = next_command(directive_for(*"abc"[:count]), BRICK_DIRECTORY, None, {"b", "c"})
    assert ("arbiter" in command) is (count == 3)
