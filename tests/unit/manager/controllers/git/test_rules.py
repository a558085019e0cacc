"""The rules for deploys from Git that need no cluster."""

from __future__ import annotations

import pytest

from skep.domain.base import StackId, VolumeId, replace
from skep.domain.messages.control import DeployStackResponse, MountOutcome
from skep.domain.rows.git import GitSource, GitSpec, PendingDeploy
from skep.domain.rows.objects import Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import MountKind
from skep.errors import CallError
from skep.manager.controllers.git.core.schedule import Schedule
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.following.unattended import check_deploy
from tests.support.ledger import build_ledger, copy_on

SOURCE = GitSource(id="shop", spec=GitSpec(url="https://example.com/a"), owner="admin admin")
RESPONSE = DeployStackResponse(
    stack=Stack(id=StackId("s"), name="shop", spec=StackSpec(name="shop"))
)


def test_only_a_confirmed_commit_adopts_a_volume() -> None:
    tx, source = Transaction(Tables(), 1), replace(SOURCE, confirmed_commit="a")
    copy = copy_on("w1", "shop_db", engine="docker", id="c", is_adopted=True)
    tx.create(Volume(id=VolumeId("v"), name="shop_data", ledger=build_ledger(copy)))
    check_deploy(tx, source, PendingDeploy(commit="a", generation=1, digest=b""), RESPONSE)
    with pytest.raises(CallError, match="adopt the existing volume shop_data"):
        check_deploy(tx, source, PendingDeploy(commit="b", generation=1, digest=b""), RESPONSE)


def test_files_of_a_path_that_is_used_in_place_are_rejected() -> None:
    mount = MountOutcome(path="html", kind=MountKind.BIND, warning="./html is used in place")
    with pytest.raises(CallError, match="html is used in place"):
        check_deploy(
            Transaction(Tables(), 1),
            SOURCE,
            PendingDeploy(commit="", generation=1, digest=b""),
            replace(RESPONSE, mounts=(mount,)),
        )


def test_reads_that_hang_take_turns_and_leave_room_for_a_webhook() -> None:
    schedule, sources = Schedule(), [replace(SOURCE, id=name) for name in "abc"]
    for source in schedule.select(sources, 0.0, 0).reads:
        schedule.finish_read(source, 45.0, is_recorded=True)
    for now, expected in ((100.0, "a"), (200.0, "b"), (300.0, "c"), (400.0, "a")):
        (source,) = schedule.select(sources, now, 0).reads
        assert (source.id, schedule.select(sources, now + 1, 0).reads) == (expected, [])
        if now < 400:
            schedule.finish_read(source, now + 45, is_recorded=True)
    sources[2] = replace(sources[2], poll_requested_at_ns=1)
    assert schedule.select(sources, 402.0, 0).reads == [sources[2]]
