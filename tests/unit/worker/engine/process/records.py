"""The record that the process engine keeps of a task."""

from __future__ import annotations

from skep.domain.base import TaskId
from skep.domain.options.templates import TemplateValues
from skep.domain.spec.service import LogPolicy, Resources
from skep.worker.engine.process.core.records import TaskRecord

RECORD = TaskRecord(
    format=1,
    task_id=TaskId("t1"),
    argv=("serve", "it's", "a\nb"),
    env=(("A", "1"), ("IFS", "x"), ("_skep_code", "2"), ("a.b", "3")),
    working_dir="/srv",
    stop_signal=15,
    stop_grace_ns=0,
    log=LogPolicy(),
    limits=Resources(),
    values=TemplateValues(),
)
