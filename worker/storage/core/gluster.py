"""Gluster's side of the cluster's storage: which command comes next, and what its answers mean.

There is one Gluster volume; each of Skep's is a folder in it.
"""

from __future__ import annotations

import re
import struct
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple
from xml.etree import ElementTree

from skep.domain.address import is_plain_ip
from skep.domain.rows.pool import COPIES, StorageDirective

VOLUME = "skep"
# Each counts how many changes a copy lacks: of the content, the attributes, and the names.
ACCUSATION = "trusted.afr.skep-client-{}"

# With these caches, a node may read what another one has replaced.
_OPTIONS = {
    "client.ssl": "on",
    "server.ssl": "on",
    # Others wait this long for a node that has fallen silent; by default 42 s.
    "network.ping-timeout": "5",
    # And this long for the locks that it has, on each file that it was writing to; else 42 s.
    "server.tcp-user-timeout": "6",
    "server.keepalive-time": "3",
    "server.keepalive-interval": "1",
    "server.keepalive-count": "3",
    **{
        f"performance.{cache}": "off"
        for cache in ("quick-read", "io-cache", "stat-prefetch", "read-ahead", "open-behind")
    },
}
# They are needed together with the options above.
CLIENT_OPTIONS = (
    "--attribute-timeout=0",
    "--entry-timeout=0",
    "--fopen-keep-cache=on",
    "--auto-invalidation=on",
)
_STARTED = "1"
# Of a file and of a folder: how much more its copies lack.
_OF_FILE, _OF_FOLDER = (1, 1, 0), (0, 1, 1)
# On a directory, the first count requests a comparison of all names, not only of recorded ones.
_ALL_NAMES = (1, 0, 1)
_COUNTS = struct.Struct(">3I")

# A second copy is complete only after a while. Until then, everything is read from the first one.
_READ_FIRST = {"cluster.choose-local": "off", "cluster.read-hash-mode": "0"}
_READ_ANY = {"cluster.choose-local": "on", "cluster.read-hash-mode": "1"}


class SeenVolume(NamedTuple):
    """The volume as Gluster has it."""

    bricks: tuple[str, ...]
    is_started: bool
    options: Mapping[str, str]


def read_volume(text: str) -> SeenVolume | None:
    """The volume in the answer to `volume info`; None if there is none."""
    found = ElementTree.fromstring(text).find(".//volumes/volume")
    if found is None:
        return None
    return SeenVolume(
        bricks=tuple(each.text or "" for each in found.findall("bricks/brick/name")),
        is_started=found.findtext("status") == _STARTED,
        options={
            each.findtext("name") or "": each.findtext("value") or ""
            for each in found.findall("options/option")
        },
    )


def read_peers(text: str) -> frozenset[str]:
    """The addresses in the answer to `peer status`."""
    return frozenset(each.text or "" for each in ElementTree.fromstring(text).iter("hostname"))


def connected(text: str) -> tuple[str, ...]:
    """The addresses of the peers that Gluster believes to be there, by the same answer."""
    peers = ElementTree.fromstring(text).iter("peer")
    return tuple(
        each.findtext("hostname") or "" for each in peers if each.findtext("connected") == "1"
    )


def next_command(
    wanted: StorageDirective,
    folder: str,
    volume: SeenVolume | None,
    peers: Collection[str],
    *,
    is_growing: bool = False,
) -> tuple[str, ...]:
    """The arguments of the next command for `gluster` on the coordinator; none if all is as wanted.
    Copies are in `folder` on each node. While the volume `is_growing`, only the first one is
    complete."""
    own = next(b.address for b in wanted.bricks if b.node_id == wanted.coordinator_id)
    addresses = [brick.address for brick in wanted.bricks]
    bricks = tuple(f"{address}:{folder}" for address in addresses)
    if volume is not None:
        is_growing |= len(volume.bricks) < len(bricks)
        options = {
            **_OPTIONS,
            **(_READ_FIRST if is_growing else _READ_ANY),
            "auth.ssl-allow": ",".join(each.node_id for each in wanted.members),
        }
        changed = {k: value for k, value in options.items() if volume.options.get(k) != value}
        # First, since it may wait for minutes for a peer that has only just been added.
        if changed:
            return "volume", "set", VOLUME, *(word for pair in changed.items() for word in pair)
    for address in addresses:
        if address != own and address not in peers:
            return "peer", "probe", address
    copies = ("replica", str(COPIES), "arbiter", "1") if len(bricks) == COPIES else ()
    if volume is None:
        return "volume", "create", VOLUME, *copies, *bricks, "force"
    if not volume.is_started:
        return "volume", "start", VOLUME
    # It is on in volumes that began with three copies. It never completes the heal of a directory
    # that only the second of two sources accuses, as happens after a replacement.
    if volume.options.get("cluster.granular-entry-heal") in ("on", "enable"):
        return "volume", "heal", VOLUME, "granular-entry-heal", "disable"
    if len(volume.bricks) < len(bricks):
        return "volume", "add-brick", VOLUME, *copies, *bricks[len(volume.bricks) :], "force"
    for old, new in zip(volume.bricks, bricks, strict=True):
        if old != new:
            return "volume", "replace-brick", VOLUME, old, new, "commit", "force"
    gone = sorted(set(peers) - set(addresses))
    return ("peer", "detach", gone[0], "force") if gone else ()


def is_at(brick: str, addresses: Collection[str]) -> bool:
    """Whether a brick is at one of these addresses."""
    return brick.partition(":/")[0] in addresses


def why_not_replace(summary: str, brick: str) -> str:
    """Why a brick that is there must not be replaced yet, by the answer to `volume heal info
    summary`; "" if it may."""
    bricks = ElementTree.fromstring(summary).findall(".//bricks/brick")
    for each in bricks:
        name = each.findtext("name") or ""
        if name != brick and each.findtext("status") != "Connected":
            return f"{name} is away"
    counts = [each.findtext("numberOfEntriesInHealPending") or "" for each in bricks]
    pending = sum(int(count) for count in counts if count.isdigit())
    return f"copies lack {pending} files" if pending else ""


def have_same_clients(status: str) -> bool:
    """Whether each client of a copy is one of all others as well, by the answer to `volume status
    clients`. One that has yet to learn of new copies writes to the first alone."""
    copies = [
        Counter(
            (each.findtext("hostname") or "").rpartition(":")[0] for each in copy.iter("client")
        )
        for copy in ElementTree.fromstring(status).iter("clientsStatus")
    ]
    return len(copies) == COPIES and all(clients == copies[0] for clients in copies)


def accused(counts: bytes, *, is_folder: bool) -> bytes:
    """An attribute like `ACCUSATION` that says more than `counts`: that a copy lacks all of a file,
    or all names in a folder."""
    return _add_counts(counts, _OF_FOLDER if is_folder else _OF_FILE)


def accuse_of_all_names(counts: bytes) -> bytes:
    """Add to a directory's `ACCUSATION` that a copy may lack any name in it. Unlike its attributes,
    names cannot end in a split brain: copies that accuse each other are merged."""
    return _add_counts(counts, _ALL_NAMES)


def _add_counts(counts: bytes, more: tuple[int, int, int]) -> bytes:
    known = _COUNTS.unpack(counts) if counts else (0, 0, 0)
    return _COUNTS.pack(*(old + new for old, new in zip(known, more, strict=True)))


def is_behind(counts: bytes) -> bool:
    """Whether an attribute like `ACCUSATION` says that a copy lacks something."""
    return any(counts)


def copy_port(command_line: str) -> int | None:
    """The port of a copy, by the command line of its process."""
    found = re.search(r"--brick-port[\0 ](\d+)", command_line)
    return None if found is None else int(found[1])


def gateway_rules(members: Collection[str], ports: Collection[int]) -> str:
    """Rules for nft that leave Gluster's ports to the cluster's nodes. Its certificates would let a
    removed node in, and with it any command. It also keeps connections whose certificate it would
    refuse by now; without their packets, they end."""
    # Addresses come from other nodes, and anything else would be run by nft as a command.
    members = list(filter(is_plain_ip, members))
    rules = []
    listed = ", ".join(map(str, sorted(ports)))
    for family, addresses in (
        ("ip", [each for each in members if ":" not in each]),
        ("ip6", [each for each in members if ":" in each]),
    ):
        but = f" {family} saddr != {{ {', '.join(sorted(addresses))} }}" if addresses else ""
        is_family = f"meta nfproto {'ipv4' if family == 'ip' else 'ipv6'}"
        rules.append(f"  {is_family} tcp dport {{ {listed} }}{but} drop")
    return "\n".join(
        (
            "table inet skep-storage",
            "delete table inet skep-storage",
            "table inet skep-storage {",
            " chain input {",
            "  type filter hook input priority -5",
            '  iif "lo" accept',
            *rules,
            " }",
            "}\n",
        )
    )


def own_volumes(names: Collection[str]) -> tuple[str, ...]:
    """Of the volumes that a machine's Gluster has, those that are not the cluster's."""
    return tuple(sorted(name for name in names if name != VOLUME))


def why(output: str) -> str:
    """The reason in a failed command's output."""
    text = " ".join(output.split())
    return re.sub(r"^.*?(?:failed|error): ", "", text)[:300] or "no reason was given"
