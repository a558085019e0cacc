"""The volumes of 0.4.0 become ledgers, and can be stored in their old form again."""

from __future__ import annotations

import lzma
from typing import Any

import msgspec
import pytest

from skep.domain.base import VolumeId
from skep.domain.rows.ledger import Copy, CopyCondition, CopyEvidence, CopyRole, SurvivorPolicy
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.command import WireChange, decode_row, encode_row
from tests.support.ledger import (
    build_ledger,
    check_ledger,
    copy_on,
    lost_with,
    partial_on,
    unknown_on,
)
from tests.support.release_samples import DATA, Samples, differences

SLOT = {"service_name": "db", "slot": 1}
PLACE = {"node_id": "n1", "engine": "docker"}
LOSS = {**SLOT, "node_name": "w1", "copy_id": "x", "starts": 3}
RECORD: dict[str, Any] = {"engine": "docker", "id": "x", "starts": 3}

CASES: dict[str, tuple[dict[str, object], list[Copy]]] = {
    "never reported": ({"locations": [SLOT | PLACE]}, [copy_on("n1", "db", engine="docker")]),
    "recovered without an engine": (
        {"locations": [{**SLOT, "node_id": "n1"}], "copies": [PLACE | RECORD]},
        [copy_on("n1", "db", **RECORD)],
    ),
    "latest binding": (
        {"locations": [{**SLOT, "slot": slot, "node_id": f"n{slot % 2}"} for slot in (1, 2, 3)]},
        [copy_on("n0", "db", 2), copy_on("n1", "db", 1), copy_on("n1", "db", 3)],
    ),
    "host path on another node": ({"name": "/srv", "survivors": [PLACE | RECORD]}, []),
    "former": (
        {"former_locations": [SLOT | PLACE]},
        [copy_on("n1", "db", engine="docker", role=CopyRole.FORMER)],
    ),
    "replaced, and then renamed": (
        {
            "lost": [
                {**LOSS, "service_name": name, "cause": "replaced", "location": SLOT | PLACE}
                for name in ("db", "pg")
            ],
            "copies": [{**PLACE, "id": "y", "state": "unknown"}],
        },
        [
            copy_on("n1", "db", condition=CopyCondition.REPLACED, node_name="w1", **RECORD),
            copy_on("n1", "pg", condition=CopyCondition.REPLACED, node_name="w1", **RECORD),
            unknown_on("n1", engine="docker", id="y"),
        ],
    ),
    "survived its cluster": (
        {
            "lost": [{**LOSS, "engine": "docker", "uses_survivor": True, "saved_at_ns": 5}],
            "copies": [{**PLACE, "id": "x", "state": "unknown"}],
            "survivors": [PLACE | RECORD],
        },
        [
            lost_with(
                "w1", "db", policy=SurvivorPolicy(saved_at_ns=5, is_automatic=True), **RECORD
            ),
            unknown_on("n1", engine="docker", id="x", evidence=CopyEvidence(starts=3)),
        ],
    ),
    "shared, lost and partly restored": (
        {"lost": [{"service_name": "", "slot": 0, "node_name": ""}], "partly_restored_on": ["n1"]},
        [lost_with("", "", bindings=()), partial_on("n1")],
    ),
    "abandoned": (
        {"abandoned_copy_ids": ["x"]},
        [Copy(role=CopyRole.ABANDONED, condition=CopyCondition.UNCONFIRMED, id="x")],
    ),
}


def read_old(data: bytes) -> Volume:
    volume = decode_row(WireChange(kind="volume", id="v", data=msgspec.Raw(data)), 1)
    assert isinstance(volume, Volume)
    return volume


@pytest.mark.parametrize("case", CASES)
def test_old_fields_become_copies(case: str) -> None:
    fields, copies = CASES[case]
    volume = read_old(msgspec.msgpack.encode({"id": "v", "name": "data", **fields}))
    assert volume.ledger == build_ledger(*copies)
    check_ledger(volume)


def test_the_old_form_has_an_engine_even_if_it_is_unknown() -> None:
    volume = Volume(id=VolumeId("v"), name="data", ledger=build_ledger(unknown_on("n1")))
    assert msgspec.msgpack.decode(encode_row(volume, 1).data)["copies"][0]["engine"] == ""


@pytest.mark.slow
def test_the_samples_of_the_release_keep_their_values() -> None:
    samples = lzma.decompress((DATA / "messages-0.4.0.xz").read_bytes())
    for data, old in msgspec.msgpack.decode(samples, type=Samples)["Volume"]:
        volume = read_old(data)
        ledger = volume.ledger
        for shipment in old["shipments"]:
            shipment["scopes"] = []  # The conversion drops the scopes of projects in Git.
        assert not differences(old, volume)
        assert not differences(old["retained_copies"], ledger.retained)
        assert [(at.slot, at.node_id) for at in ledger.usable] == [
            (at["slot"], at["node_id"]) for at in old["locations"]
        ]
        assert [copy.id for copy in ledger.held] == [copy["id"] for copy in old["copies"]]
        assert [copy.id for copy in ledger.losses] == [lost["copy_id"] for lost in old["lost"]]
        assert ledger.partial_nodes == old["partly_restored_on"]
