"""Which commands bring Gluster's volume to what the managers want."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.pool import Brick, StorageDirective
from skep.worker.storage.core.gluster import (
    SeenVolume,
    accused,
    connected,
    copy_port,
    gateway_rules,
    have_same_clients,
    is_at,
    is_behind,
    next_command,
    own_volumes,
    read_peers,
    read_volume,
    why,
    why_not_replace,
)

FOLDER = "/store"
VOLUME_INFO = """<?xml version="1.0"?><cliOutput><volInfo><volumes><volume><name>skep</name>
<status>1</status><bricks><brick uuid="u">a:/store<name>a:/store</name><isArbiter>0</isArbiter>
</brick></bricks><options><option><name>client.ssl</name><value>on</value></option></options>
</volume></volumes></volInfo></cliOutput>"""


def bricks(*addresses: str) -> tuple[Brick, ...]:
    return tuple(Brick(node_id=NodeId(f"id-{each}"), address=each) for each in addresses)


def wanted(*addresses: str) -> StorageDirective:
    return StorageDirective(
        bricks=bricks(*addresses),
        serial=1,
        applied=0,
        coordinator_id=NodeId(f"id-{addresses[0]}"),
        members=bricks(*"abcde"),
    )


class Machine:
    """Gluster's answers, as far as they matter here."""

    def __init__(self) -> None:
        self.volume: SeenVolume | None = None
        self.peers: set[str] = set()
        self.is_growing = False

    def bring_about(self, directive: StorageDirective) -> list[str]:
        done = []
        while command := next_command(
            directive, FOLDER, self.volume, self.peers, is_growing=self.is_growing
        ):
            self.execute(command)
            # Options are many words.
            done.append(" ".join(command[:2] if command[1] == "set" else command))
        return done

    def execute(self, command: tuple[str, ...]) -> None:
        match command:
            case ("peer", "probe", address):
                self.peers.add(address)
            case ("peer", "detach", address, "force"):
                self.peers.discard(address)
            case ("volume", "create", "skep", *more):
                self.volume = SeenVolume(tuple(m for m in more if ":" in m), False, {})
            case ("volume", "set", "skep", *words) if self.volume:
                options = dict(zip(words[::2], words[1::2], strict=True))
                self.volume = self.volume._replace(options={**self.volume.options, **options})
            case ("volume", "start", "skep") if self.volume:
                self.volume = self.volume._replace(is_started=True)
            case ("volume", "add-brick", "skep", "replica", "3", "arbiter", "1", *more):
                assert self.volume is not None
                added = (*self.volume.bricks, *(m for m in more if ":" in m))
                self.volume = self.volume._replace(bricks=added)
                self.is_growing = True
            case ("volume", "replace-brick", "skep", old, new, "commit", "force"):
                assert self.volume is not None
                after = tuple(new if brick == old else brick for brick in self.volume.bricks)
                self.volume = self.volume._replace(bricks=after)
            case _:
                raise AssertionError(command)


def test_from_one_copy_to_three_and_a_replacement() -> None:
    machine = Machine()
    assert machine.bring_about(wanted("a")) == [
        *("volume create skep a:/store force", "volume set", "volume start skep")
    ]
    # Both at once: two copies alone could become two truths.
    assert machine.bring_about(wanted("a", "b", "c")) == [
        *("volume set", "peer probe b", "peer probe c"),
        "volume add-brick skep replica 3 arbiter 1 b:/store c:/store force",
    ]
    # Until the new copies are complete, nodes read from the first one.
    assert machine.bring_about(wanted("a", "b", "c")) == []
    machine.is_growing = False
    assert machine.bring_about(wanted("a", "b", "c")) == ["volume set"]
    assert machine.bring_about(wanted("a", "d", "c")) == [
        *("peer probe d", "volume replace-brick skep b:/store d:/store commit force"),
        "peer detach b force",
    ]
    assert machine.bring_about(wanted("a", "d", "c")) == []


def test_new_copies_are_complete_once_all_nodes_write_to_them() -> None:
    def status(*copies: str) -> str:
        clients = [
            "".join(f"<client><hostname>{host}:49{n}</hostname></client>" for host in copy)
            for n, copy in enumerate(copies)
        ]
        found = "".join(f"<node><clientsStatus>{each}</clientsStatus></node>" for each in clients)
        return f"<cliOutput>{found}</cliOutput>"

    assert have_same_clients(status("abb", "bab", "bba"))
    # A node with the old copies; one that is just changing over; and a copy that doesn't answer.
    assert not have_same_clients(status("abc", "ab", "ab"))
    assert not have_same_clients(status("aab", "ab", "ab"))
    assert not have_same_clients(status("ab", "ab"))


def test_what_copies_lack_is_added_to_what_gluster_knows() -> None:
    assert accused(b"", is_folder=False) == bytes((0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0))
    # It subtracts what it knew when it has healed.
    assert accused(bytes(11) + b"\x02", is_folder=True) == bytes((*[0] * 7, 1, 0, 0, 0, 3))


def test_it_is_encrypted_and_left_to_members_before_it_starts() -> None:
    machine = Machine()
    machine.execute(next_command(wanted("a"), FOLDER, None, ()))
    command = next_command(wanted("a"), FOLDER, machine.volume, ())
    words = " ".join(command)
    assert "server.ssl on" in words
    # Other nodes would wait for the locks of a lost one.
    assert "server.tcp-user-timeout 6" in words
    assert "auth.ssl-allow id-a,id-b,id-c,id-d,id-e" in words


def test_answers_are_read() -> None:
    assert read_volume(VOLUME_INFO) == SeenVolume(("a:/store",), True, {"client.ssl": "on"})
    assert read_volume("<cliOutput><opRet>-1</opRet></cliOutput>") is None
    assert read_peers("<a><hostnames><hostname>b</hostname></hostnames></a>") == {"b"}
    peers = "<p><peer><hostname>{}</hostname><connected>{}</connected></peer></p>"
    assert connected(peers.format("b", 1)) == ("b",)
    assert connected(peers.format("b", 0)) == ()
    assert is_behind(bytes(11) + b"\x01")
    assert not is_behind(bytes(12))
    assert own_volumes(["skep", "mine"]) == ("mine",)
    assert why("peer probe: failed: Probe returned\n with 107") == "Probe returned with 107"


@pytest.mark.parametrize(
    ("statuses", "pending", "expected"),
    [
        (("Connected", "Connected", "Connected"), 0, ""),
        # The lost one may have what another one misses.
        (("Connected", "Connected", "Connected"), 3, "3 files are waiting to be healed"),
        (("Connected", "Connected", "-"), 0, "c:/store is not connected"),
    ],
)
def test_a_copy_is_replaced_only_if_no_other_needs_it(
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


def test_only_the_clusters_nodes_reach_management_and_copies() -> None:
    port = copy_port("/usr/sbin/glusterfsd\0--process-name\0brick\0--brick-port\x0055328\0")
    assert port == 55328
    rules = gateway_rules(["10.0.0.2", "10.0.0.1", "fd00::1"], {port, 24007})
    assert "tcp dport { 24007, 55328 } ip saddr != { 10.0.0.1, 10.0.0.2 } drop" in rules
    assert "tcp dport { 24007, 55328 } ip6 saddr != { fd00::1 } drop" in rules
    assert "meta nfproto ipv6 tcp dport { 24007 } drop" in gateway_rules(["10.0.0.1"], {24007})


@pytest.mark.parametrize("count", [1, 3])
def test_a_new_volume_has_all_copies_from_the_start(count: int) -> None:
    command = next_command(wanted(*"abc"[:count]), FOLDER, None, {"b", "c"})
    assert ("arbiter" in command) is (count == 3)
