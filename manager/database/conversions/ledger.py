"""Converts between `Volume.ledger` and the eight fields in which 0.4.0 recorded a volume's data.

Both forms are plain fields, so that later changes to the classes do not affect this module.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

Fields = dict[str, Any]

_PLACE = ("node_id", "engine")
_BINDING = ("service_name", "slot", "is_read_only", "is_network")
_HISTORY = ("is_adopted", "starts", "handover")
_RECORD = ("id", *_HISTORY, "directory", "live_directory", "is_live_empty", "decision")
_LOSS = ("node_name", "engine", "moved_to", *_HISTORY)
_POLICY = ("saved_at_ns", "old_copy_nodes", "prefers_backup")
_EVIDENCE = ("foreign_user", "last_writer", "backup_ids", "starts")


def _pick(fields: Fields, *names: str) -> Fields:
    return {name: fields[name] for name in names if name in fields}


def upgrade(row: Fields) -> None:
    """Replace the fields of 0.4.0 with a ledger."""
    records = row.pop("copies", [])
    unknown = [record for record in records if record.get("state") == "unknown"]
    known = [record for record in records if record.get("state") != "unknown"]
    copies = [
        *_read_held(row.pop("locations", []), row.pop("former_locations", []), known),
        *_read_lost(row.pop("lost", [])),
    ]
    unused = _read_found(unknown, row.pop("survivors", []))
    # Nothing but a user's choice relates a host path on one node to that on another.
    copies += [] if row["name"].startswith("/") else unused
    for node_id in row.pop("partly_restored_on", ()):
        copies.append({"role": "partial", "condition": "unconfirmed", "node_id": node_id})
    for copy_id in row.pop("abandoned_copy_ids", ()):
        copies.append({"role": "abandoned", "condition": "unconfirmed", "id": copy_id})
    row["ledger"] = {"copies": copies, "retained": row.pop("retained_copies", [])}


def _read_held(current: list[Fields], former: list[Fields], records: list[Fields]) -> list[Fields]:
    # A location that a recovery has written has no engine.
    engines = {at["node_id"]: at["engine"] for at in (*current, *records) if at.get("engine")}
    copies: dict[tuple[str, str], Fields] = {}
    for role, locations in (("current", current), ("former", former)):
        for at in locations:
            key = at["node_id"], at.get("engine") or engines.get(at["node_id"], "")
            copy = copies.get(key) or {"role": role, "condition": "unconfirmed", "bindings": []}
            if copy["role"] == role:
                copy["bindings"].append(_pick(at, *_BINDING))
                # The copy with the latest binding goes last.
                copies.pop(key, None)
                copies[key] = copy | {"node_id": key[0], "engine": key[1]}
    for record in records:
        key = record["node_id"], record["engine"]
        copy = copies.get(key, {"role": "former"})
        if copy["role"] == "current" or record.get("is_adopted"):
            condition = {"condition": record.get("state", "present")}
            copies[key] = copy | _pick(record, *_PLACE, *_RECORD) | condition
    return list(copies.values())


def _read_lost(losses: list[Fields]) -> list[Fields]:
    copies: dict[str, Fields] = {}
    for lost in losses:
        location, cause = lost.get("location") or {}, lost.get("cause", "node")
        copy = _pick(lost, *_LOSS) | _pick(location, *_PLACE)
        copy |= {
            "role": "current",
            "condition": "node_gone" if cause == "node" else cause,
            "id": lost.get("copy_id", ""),
            "policy": _pick(lost, *_POLICY) | {"is_automatic": lost.get("uses_survivor", False)},
            "bindings": [],
        }
        # The slots that have lost the same copy agree in all other fields.
        copy = copies.setdefault(repr(sorted(copy.items())), copy)
        if lost["node_name"]:
            # A rename has changed the name in the loss, but not that in its location.
            copy["bindings"].append(_pick(location | lost, *_BINDING))
    return list(copies.values())


def _read_found(unknown: list[Fields], survivors: list[Fields]) -> list[Fields]:
    copies: dict[tuple[str, str], Fields] = {}
    for role, entries in (("unknown", unknown), ("candidate", survivors)):
        for entry in entries:
            copy = copies.setdefault((entry["node_id"], entry["engine"]), {"role": role})
            copy |= _pick(entry, *_PLACE, "id", "handover")
            copy["condition"] = "unconfirmed" if entry.get("is_unconfirmed") else "present"
            if role == "candidate":
                copy["evidence"] = _pick(entry, *_EVIDENCE)
    return list(copies.values())


def downgrade(row: Fields) -> None:
    """Replace a ledger with the fields of 0.4.0."""
    ledger = row.pop("ledger", {})
    row["retained_copies"] = ledger.get("retained", [])
    for copy in ledger.get("copies", ()):
        for name, entry in _write_copy(copy):
            row.setdefault(name, []).append(entry)


def _write_copy(copy: Fields) -> Iterator[tuple[str, object]]:
    role, condition = copy["role"], copy["condition"]
    place = {"engine": ""} | _pick(copy, *_PLACE)
    record = place | _pick(copy, *_RECORD)
    if "evidence" in copy:
        yield "survivors", place | _pick(copy, "id", "handover") | copy["evidence"]
    if role == "partial":
        yield "partly_restored_on", copy["node_id"]
    elif role == "abandoned":
        yield "abandoned_copy_ids", copy["id"]
    elif role == "unknown":
        yield "copies", record | {"state": role, "is_unconfirmed": condition == "unconfirmed"}
    elif condition not in ("unconfirmed", "present", "diverged"):
        yield from (("lost", lost) for lost in _write_lost(copy, place))
    elif role != "candidate":
        for binding in copy.get("bindings", ()):
            yield "locations" if role == "current" else "former_locations", binding | place
        if condition != "unconfirmed":
            yield "copies", record | {"state": condition}


def _write_lost(copy: Fields, place: Fields) -> Iterator[Fields]:
    policy = copy.get("policy", {})
    lost = {"node_name": ""} | _pick(copy, *_LOSS) | _pick(policy, *_POLICY)
    lost |= {"copy_id": copy.get("id", ""), "uses_survivor": policy.get("is_automatic", False)}
    for binding in copy.get("bindings") or [{"service_name": "", "slot": 0}]:
        if copy["condition"] != "node_gone":
            lost |= {"cause": copy["condition"], "location": binding | place}
        yield lost | _pick(binding, "service_name", "slot")
