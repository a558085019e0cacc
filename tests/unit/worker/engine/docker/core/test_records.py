"""Tests that labels identify a container's task even if its record is unreadable."""

from __future__ import annotations

from skep.domain.base import TaskId
from skep.worker.engine.docker.core.records import (
    RECORD_FORMAT,
    RECORD_LABEL,
    TASK_LABEL,
    ContainerRecord,
    encode_record,
    record_from_listing,
)

RECORD = ContainerRecord(format=RECORD_FORMAT, task_id=TaskId("t1"), name="web.1.t1", pids=7)


def listed(**labels: str) -> dict[str, object]:
    return {"Id": "c1", "Names": ["/web.1.t1"], "Labels": labels}


def test_unreadable_record_is_rebuilt_from_other_labels() -> None:
    intact = record_from_listing(listed(**{RECORD_LABEL: encode_record(RECORD)}))
    assert intact is not None
    assert (intact.task_id, intact.container_id, intact.pids) == ("t1", "c1", 7)
    for text in ("", "{", encode_record(RECORD).replace('"format":1', '"format":99')):
        rebuilt = record_from_listing(listed(**{RECORD_LABEL: text, TASK_LABEL: "t1"}))
        assert rebuilt is not None
        assert (rebuilt.task_id, rebuilt.name, rebuilt.container_id) == ("t1", "web.1.t1", "c1")


def test_container_without_labels_has_no_record() -> None:
    assert record_from_listing({"Id": "c1", "Labels": None}) is None
