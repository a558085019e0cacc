"""Tests for the eviction policy and the records of losses."""

from __future__ import annotations

from collections import Counter

import pytest

from skep.domain.base import SECOND_NS, StackId, replace
from skep.worker.logs.core import eviction
from skep.worker.logs.core.entries import PAGE_BYTES, Entry
from skep.worker.logs.core.losses import MAX_LOSSES, Losses, describe_deletion
from skep.worker.logs.protocol import LossReason
from tests.unit.worker.logs.harness import origin


def entry(task: str, at_s: int = 1, path: str = "ann/shop/web", pages: int = 1) -> Entry:
    """Return the log of a task, which has failed unless its name starts with "ok"."""
    user, stack, service = path.split("/")
    source = origin(task, service, has_failed=not task.startswith("ok"))
    at_ns = at_s * SECOND_NS
    return Entry(
        origin=replace(source, user=user, stack_id=StackId(stack)),
        retained_at_ns=at_ns,
        first_line_at_ns=at_ns,
        last_line_at_ns=at_ns,
        size_bytes=pages * PAGE_BYTES,
    )


def keep(entries: list[Entry], pages: int) -> list[Entry]:
    plan = eviction.fit_size(entries, pages * PAGE_BYTES)
    sizes = [(log, plan.get(log.origin.task_id, log.size_bytes)) for log in entries]
    assert sum(size for _, size in sizes) <= pages * PAGE_BYTES
    return [replace(log, size_bytes=size) for log, size in sizes if size]


def play(arrivals: list[Entry], pages: int) -> dict[str, int]:
    """Retain logs one by one, and return the pages of those that remain."""
    kept: list[Entry] = []
    for log in arrivals:
        kept = keep([*kept, eviction.classify(log, kept)], pages)
    return {log.origin.task_id: log.size_bytes // PAGE_BYTES for log in kept}


def loop(name: str, start_s: int, period_s: int = 5) -> list[Entry]:
    return [entry(f"{name}{number}", start_s + number * period_s) for number in range(30)]


def test_space_is_shared_by_user_then_owner_then_service() -> None:
    counts = {"ann/a/web": 50, "ann/a/db": 4, "ann/b/api": 50, "cy/c/cron": 2}
    counts |= {f"bob/s{number}/app{number}": 10 for number in range(20)}
    logs = [entry(f"ok{path}{n}", n, path) for path, count in counts.items() for n in range(count)]
    kept = Counter(log.origin.service_name for log in keep(logs, 42))
    assert kept == {"web": 6, "db": 4, "api": 10, "cron": 2} | {f"app{n}": 1 for n in range(20)}


def test_shares_smaller_than_a_file_keep_the_most_recent_services() -> None:
    logs = [entry(f"ok{number}", number, f"ann/a/s{number}") for number in range(9)]
    assert keep(logs, 3) == logs[-3:]
    assert len(eviction.fit_count(logs, 3)) == 6


@pytest.mark.parametrize(
    ("arrivals", "expected"),
    [
        (loop("a", 0), {"a0", "a27", "a28", "a29"}),
        ([entry("ok", 0), *loop("a", 5)], {"ok", "a0", "a28", "a29"}),
        ([*loop("a", 0), *loop("b", 9000)], {"a0", "b0", "b28", "b29"}),
        ([*loop("a", 0), *loop("b", 200)], {"a0", "b0", "b28", "b29"}),
        ([*loop("a", 0), entry("ok", 147), *loop("b", 150)], {"a0", "ok", "b0", "b29"}),
        ([*loop("a", 0), *loop("b", 90_000, 3600)], {"a0", "b0", "b28", "b29"}),
        ([entry("a1", 5), entry("a0", 0), *loop("a", 0)[2:]], {"a0", "a27", "a28", "a29"}),
    ],
    ids=["one", "ran-well", "earlier", "short-pause", "recovered", "slow", "out-of-order"],
)
def test_a_crash_loop_loses_its_middle(arrivals: list[Entry], expected: set[str]) -> None:
    assert set(play(arrivals, 4)) == expected


def test_each_revision_has_a_first_failure() -> None:
    second = [replace(log, origin=replace(log.origin, revision=2)) for log in loop("b", 150)]
    assert set(play([*loop("a", 0), *second], 3)) == {"a0", "b0", "b29"}


def test_large_logs_are_trimmed_rather_than_deleted() -> None:
    kept = play([entry("ok1", 1), entry("ok2", 2, "ann/a/db", 5), entry("ok3", 3, pages=900)], 50)
    assert (kept["ok1"], kept["ok2"]) == (1, 5)
    assert 30 < kept["ok3"] <= 44
    huge = [replace(log, size_bytes=100 * PAGE_BYTES) for log in loop("a", 0)]
    assert set(play(huge, 20)) == {"a0", "a29"}


def test_the_middle_of_a_loop_goes_before_its_first_log_is_trimmed() -> None:
    assert play([entry("first", 0, pages=18), *loop("a", 5)], 20) == {
        "first": 18,
        "a28": 1,
        "a29": 1,
    }


def test_one_owner_cannot_push_out_the_losses_of_another() -> None:
    paths = ["ann/quiet/web", *(f"bob/noisy/s{number}" for number in range(MAX_LOSSES + 5))]
    losses = Losses(describe_deletion(entry("a", path=path), LossReason.EXPIRED) for path in paths)
    assert Counter(loss.owner_id for loss in losses) == {"quiet": 1, "noisy": MAX_LOSSES - 1}
