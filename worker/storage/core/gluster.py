"""Pure GlusterFS logic: chooses the next `gluster` command and parses command output.

The cluster has one GlusterFS volume, and each Skep volume is a directory in it.
"""

from __future__ import annotations

import re
import struct
from collections import Counter
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from skep.domain.address import is_plain_ip
from skep.domain.rows.pool import COPIES, PING_TIMEOUT_S, StorageDirective

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

VOLUME = "skep"
# AFR changelog attribute that counts the data, metadata and entry changes that a replica is
# missing.
ACCUSATION = "trusted.afr.skep-client-{}"

# The performance caches are disabled because a node could read data that another node has
# overwritten.
_OPTIONS = {
    "client.ssl": "on",
    "server.ssl": "on",
    "network.ping-timeout": str(PING_TIMEOUT_S),
    # How long to wait for an unresponsive node's locks, on each file that it was writing. The
    # default is 42 s.
    "server.tcp-user-timeout": "6",
    "server.keepalive-time": "3",
    "server.keepalive-interval": "1",
    "server.keepalive-count": "3",
    **{
        f"performance.{cache}": "off"
        for cache in ("quick-read", "io-cache", "stat-prefetch", "read-ahead", "open-behind")
    },
}
# These mount options are required together with the volume options above.
CLIENT_OPTIONS = (
    "--attribute-timeout=0",
    "--entry-timeout=0",
    "--fopen-keep-cache=on",
    "--auto-invalidation=on",
)
_STARTED = "1"
# Changelog increments that mark a file or a directory as needing a heal.
_FILE_COUNTS, _DIRECTORY_COUNTS = (1, 1, 0), (0, 1, 1)
# On a directory, the first counter requests a comparison of all entries, not just the recorded
# ones.
_ALL_NAMES = (1, 0, 1)
_COUNTS = struct.Struct(">3I")

# A new replica takes a while to become complete. Until then, all reads go to the first replica.
_READ_FIRST = {"cluster.choose-local": "off", "cluster.read-hash-mode": "0"}
_READ_ANY = {"cluster.choose-local": "on", "cluster.read-hash-mode": "1"}


class VolumeInfo(NamedTuple):
    """The volume's configuration as reported by GlusterFS."""

    bricks: tuple[str, ...]
    is_started: bool
    options: Mapping[str, str]


def read_volume(text: str) -> VolumeInfo | None:
    """Parse the output of `volume info`. Return None if there is no volume."""
    volume = _parse_xml(text).find(".//volumes/volume")
    if volume is None:
        return None
    return VolumeInfo(
        bricks=tuple(element.text or "" for element in volume.findall("bricks/brick/name")),
        is_started=volume.findtext("status") == _STARTED,
        options={
            element.findtext("name") or "": element.findtext("value") or ""
            for element in volume.findall("options/option")
        },
    )


def read_peers(text: str) -> frozenset[str]:
    """Return the peer addresses in the output of `peer status`."""
    return frozenset(element.text or "" for element in _parse_xml(text).iter("hostname"))


def connected_peers(text: str) -> tuple[str, ...]:
    """Return the addresses of the connected peers in the output of `peer status`."""
    peers = _parse_xml(text).iter("peer")
    return tuple(
        peer.findtext("hostname") or "" for peer in peers if peer.findtext("connected") == "1"
    )


def next_command(
    desired: StorageDirective,
    brick_path: str,
    volume: VolumeInfo | None,
    peers: Collection[str],
    *,
    is_growing: bool = False,
) -> tuple[str, ...]:
    """Return the coordinator's next `gluster` command, or () if the volume has converged.

    Each node's brick is at `brick_path`. While `is_growing` is set, only the first replica is
    complete.
    """
    own_address = next(b.address for b in desired.bricks if b.node_id == desired.coordinator_id)
    addresses = [brick.address for brick in desired.bricks]
    bricks = tuple(f"{address}:{brick_path}" for address in addresses)
    if volume is not None:
        is_growing |= len(volume.bricks) < len(bricks)
        options = {
            **_OPTIONS,
            **(_READ_FIRST if is_growing else _READ_ANY),
            "auth.ssl-allow": ",".join(member.node_id for member in desired.members),
        }
        changed = {k: value for k, value in options.items() if volume.options.get(k) != value}
        # Set options first, because this command can block for minutes on a newly added peer.
        if changed:
            return "volume", "set", VOLUME, *(word for pair in changed.items() for word in pair)
    for address in addresses:
        if address != own_address and address not in peers:
            return "peer", "probe", address
    replica_args = ("replica", str(COPIES), "arbiter", "1") if len(bricks) == COPIES else ()
    if volume is None:
        return "volume", "create", VOLUME, *replica_args, *bricks, "force"
    if not volume.is_started:
        return "volume", "start", VOLUME
    # This option is enabled in volumes created with three replicas. With it, a directory never
    # finishes healing if only the second of two sources marks it as pending, which happens after a
    # replica is replaced.
    if volume.options.get("cluster.granular-entry-heal") in ("on", "enable"):
        return "volume", "heal", VOLUME, "granular-entry-heal", "disable"
    if len(volume.bricks) < len(bricks):
        return "volume", "add-brick", VOLUME, *replica_args, *bricks[len(volume.bricks) :], "force"
    for old, new in zip(volume.bricks, bricks, strict=True):
        if old != new:
            return "volume", "replace-brick", VOLUME, old, new, "commit", "force"
    stale_peers = sorted(set(peers) - set(addresses))
    return ("peer", "detach", stale_peers[0], "force") if stale_peers else ()


def is_at(brick: str, addresses: Collection[str]) -> bool:
    """Return whether a brick is at one of `addresses`."""
    return brick.partition(":/")[0] in addresses


def why_not_replace(summary: str, brick: str) -> str:
    """Return the reason a connected brick cannot be replaced yet, or "" if it can.

    `summary` is the output of `volume heal info summary`.
    """
    bricks = _parse_xml(summary).findall(".//bricks/brick")
    for element in bricks:
        name = element.findtext("name") or ""
        if name != brick and element.findtext("status") != "Connected":
            return f"{name} is not connected"
    counts = [element.findtext("numberOfEntriesInHealPending") or "" for element in bricks]
    pending = sum(int(count) for count in counts if count.isdigit())
    return f"{pending} files are waiting to be healed" if pending else ""


def have_same_clients(status: str) -> bool:
    """Return whether all replicas have the same clients.

    `status` is the output of `volume status clients`. A client that has not discovered the new
    replicas yet writes only to the first replica.
    """
    replicas = [
        Counter(
            (client.findtext("hostname") or "").rpartition(":")[0]
            for client in replica.iter("client")
        )
        for replica in _parse_xml(status).iter("clientsStatus")
    ]
    return len(replicas) == COPIES and all(clients == replicas[0] for clients in replicas)


def accuse(counts: bytes, *, is_directory: bool) -> bytes:
    """Increment an AFR changelog value to mark a whole file or directory as needing a heal."""
    return _add_counts(counts, _DIRECTORY_COUNTS if is_directory else _FILE_COUNTS)


def accuse_of_all_names(counts: bytes) -> bytes:
    """Increment a directory's AFR changelog value to mark all of its entries as needing a heal.

    Unlike metadata, entries cannot end up in split brain, because GlusterFS merges directories with
    conflicting changelogs.
    """
    return _add_counts(counts, _ALL_NAMES)


def _add_counts(counts: bytes, increments: tuple[int, int, int]) -> bytes:
    current = _COUNTS.unpack(counts) if counts else (0, 0, 0)
    return _COUNTS.pack(*(old + new for old, new in zip(current, increments, strict=True)))


def is_behind(counts: bytes) -> bool:
    """Return whether an AFR changelog value indicates that a replica is missing changes."""
    return any(counts)


def brick_port(command_line: str) -> int | None:
    """Return the port in a brick process's command line, or None."""
    match = re.search(r"--brick-port[\0 ](\d+)", command_line)
    return None if match is None else int(match[1])


def firewall_rules(members: Collection[str], ports: Collection[int]) -> str:
    """Return nftables rules that restrict GlusterFS's ports to the cluster's nodes.

    Certificates alone would admit a removed node, which could then run any command. GlusterFS also
    keeps connections open after their certificate becomes invalid; dropping their packets closes
    them.
    """
    # The addresses come from other nodes, and nft would interpret anything but an IP address as a
    # command.
    members = list(filter(is_plain_ip, members))
    rules = []
    listed = ", ".join(map(str, sorted(ports)))
    for family, addresses in (
        ("ip", [member for member in members if ":" not in member]),
        ("ip6", [member for member in members if ":" in member]),
    ):
        except_members = (
            f" {family} saddr != {{ {', '.join(sorted(addresses))} }}" if addresses else ""
        )
        family_match = f"meta nfproto {'ipv4' if family == 'ip' else 'ipv6'}"
        rules.append(f"  {family_match} tcp dport {{ {listed} }}{except_members} drop")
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


def foreign_volumes(names: Collection[str]) -> tuple[str, ...]:
    """Return the GlusterFS volumes in `names` that do not belong to the cluster."""
    return tuple(sorted(name for name in names if name != VOLUME))


def failure_reason(output: str) -> str:
    """Extract the reason from a failed command's output."""
    text = " ".join(output.split())
    return re.sub(r"^.*?(?:failed|error): ", "", text)[:300] or "unknown error"


def _parse_xml(text: str) -> Element:
    """Parse the output of a command. Raises ValueError if it is not XML."""
    # Imported lazily, because only nodes with shared storage need it.
    from xml.etree import ElementTree

    try:
        return ElementTree.fromstring(text)
    except ElementTree.ParseError as error:
        raise ValueError(str(error)) from error
