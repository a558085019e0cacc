"""Run trials on both orchestrators alternately, and build the result rows with their targets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

from bench.containers import memory
from bench.containers.side import PARALLELISM, Net, Order, Side
from bench.containers.trials import Trials, host_service
from bench.report import (
    RECORDED,
    Effort,
    Row,
    against,
    paired,
    percentile,
    with_max_ratio,
)

T = TypeVar("T")

FEW, MANY = 10, 50
# Medians on the host network and the overlay, on an idle machine with two cores.
SWARM = "Docker Swarm 20.10.24, three nodes on two idle cores, 2026-11-25"
CREATED_S = {
    (FEW, Net.HOST): 0.93,
    (FEW, Net.OVERLAY): 3.1,
    (MANY, Net.HOST): 2.6,
    (MANY, Net.OVERLAY): 9.2,
}
REMOVED_S = 5.7
UPDATED_S = {Order.STOP_FIRST: 17.9, Order.START_FIRST: 5.3}
REPLACED_S = {Net.HOST: 0.5, Net.OVERLAY: 1.0}
SHIM_MB = 13.0

CREATED_AIM = {Net.HOST: 0.9, Net.OVERLAY: 0.6}
UPDATED_AIM = {Order.STOP_FIRST: 0.3, Order.START_FIRST: 0.6}
REMOVED_AIM_S = 2.0
REPLACED_AIM = 1.0
# Both sides use the containerd shim, whose memory usage varies by a few tenths of a megabyte.
MEMORY_AIM = 1.05


@dataclass(frozen=True)
class Sides:
    """Both orchestrators and the trials to run on them."""

    ours: Side
    peer: Side
    trials: Trials

    def alternate(self, trial: Callable[[Side], T], count: int) -> tuple[list[T], list[T]]:
        """Return Skep's and the peer's trial results, alternating which side goes first."""
        ours: list[T] = []
        theirs: list[T] = []
        for number in range(count):
            turn = ((self.ours, ours), (self.peer, theirs))
            for side, results in turn if number % 2 == 0 else turn[::-1]:
                results.append(trial(side))
        return ours, theirs


def measure_all(ours: Side, peer: Side, effort: Effort) -> Iterator[Row]:
    """Run all trials on both orchestrators."""
    sides = Sides(ours, peer, effort.select(Trials(), Trials(), Trials(quiet_s=0.0)))
    if effort is not Effort.ONCE:
        # Warm up: the first trial loads binaries from disk and allocates memory.
        sides.alternate(lambda side: sides.trials.create_and_remove(side, FEW, Net.HOST), 1)
    for replicas, count in effort.select({FEW: 5, MANY: 3}, {FEW: 2}, {1: 1}).items():
        for net in Net:
            yield from _measure_create(sides, replicas, net, count)
    for order in Order:
        yield from _measure_update(sides, order, *effort.select((FEW, 3), (FEW, 1), (1, 1)))
    for net in Net:
        yield from _measure_replace(sides, net, *effort.select((5, 2), (1, 2), (1, 1)))
    yield from _measure_memory(sides, effort.select(MANY, FEW, 1))


def recorded_rows(reason: str) -> Iterator[Row]:
    """Yield Swarm's recorded results, for machines that cannot run the benchmark."""
    for (replicas, net), value in CREATED_S.items():
        yield _recorded(_create_name(replicas, net), value, reason)
    yield _recorded(_remove_name(FEW, Net.HOST), REMOVED_S, reason)
    for order, value in UPDATED_S.items():
        yield _recorded(f"{_update_name(order)} old tasks stopped", value, reason)
    for net, value in REPLACED_S.items():
        yield _recorded(_replace_name(net), value, reason)
    yield replace(_recorded("overhead per task, RSS", SHIM_MB, reason), unit="MB")


def _recorded(metric: str, value: float, reason: str) -> Row:
    return Row(metric, "s", None, RECORDED, value, note=f"{SWARM}; not run here: {reason}")


def _create_name(replicas: int, net: Net) -> str:
    return f"create {replicas} until running, {net.value}"


def _remove_name(replicas: int, net: Net) -> str:
    return f"remove {replicas} until gone, {net.value}"


def _update_name(order: Order) -> str:
    return f"update {FEW}, parallelism {PARALLELISM}, {order.value}, until"


def _replace_name(net: Net) -> str:
    return f"container rm -f until replaced, {net.value}"


def _measure_create(sides: Sides, replicas: int, net: Net, count: int) -> Iterator[Row]:
    def trial(side: Side) -> tuple[float, float]:
        return sides.trials.create_and_remove(side, replicas, net)

    ours, theirs = sides.alternate(trial, count)
    created = [[result[0] for result in side] for side in (ours, theirs)]
    removed = [[result[1] for result in side] for side in (ours, theirs)]
    yield from _rows(_create_name(replicas, net), sides.peer.name, created, CREATED_AIM[net])
    for row in _rows(_remove_name(replicas, net), sides.peer.name, removed, None):
        # Small services have an absolute target, in seconds.
        has_target = replicas == FEW and row.skep is not None
        yield _within(row, REMOVED_AIM_S) if has_target else row


def _within(row: Row, limit_s: float) -> Row:
    assert row.skep is not None, row
    return replace(row, aim=f"<= {limit_s:g}", is_ok=row.skep <= limit_s)


def _measure_update(sides: Sides, order: Order, replicas: int, count: int) -> Iterator[Row]:
    turns = sides.alternate(lambda side: sides.trials.update(side, replicas, order), count)
    new = [[result[0] for result in side] for side in turns]
    only = [[result[1] for result in side] for side in turns]
    yield from _rows(f"{_update_name(order)} new tasks running", sides.peer.name, new, None)
    yield from _rows(
        f"{_update_name(order)} old tasks stopped", sides.peer.name, only, UPDATED_AIM[order]
    )


def _measure_replace(sides: Sides, net: Net, replicas: int, count: int) -> Iterator[Row]:
    turns = sides.alternate(lambda side: sides.trials.replace(side, net, replicas), count)
    times = [[time for turn in side for time in turn] for side in turns]
    yield from _rows(_replace_name(net), sides.peer.name, times, REPLACED_AIM)


def _rows(
    name: str, peer: str, times: Sequence[Sequence[float]], max_ratio: float | None
) -> Iterator[Row]:
    """Yield the medians with the target for their ratio, then the p90 of both sides."""
    ours, theirs = times
    row = paired(Row(f"{name}, median of {len(ours)}", "s", None, peer), ours, theirs)
    yield with_max_ratio(row, max_ratio)
    late = (percentile(samples, 0.9) for samples in times)
    yield Row(f"{name}, p90", "s", next(late), peer, next(late))


def _measure_memory(sides: Sides, replicas: int) -> Iterator[Row]:
    """Measure the memory usage of a service on each side.

    The sides run sequentially, because a service's processes are identified by being new.
    """
    added: list[memory.Memory] = []
    kinds: list[dict[str, list[memory.Memory]]] = []
    for side in (sides.ours, sides.peer):
        before = memory.processes()
        with sides.trials.service(side, host_service(replicas)) as service:
            added.append(memory.overhead_per_task(side, service.name, before))
            own = side.daemon_pids().items()
            kinds.append({kind: [memory.total([pid]) for pid in pids] for kind, pids in own})
    for metric in ("rss", "pss"):
        ours, theirs = (getattr(usage, metric) for usage in added)
        name = f"overhead per task, {metric.upper()}"
        yield against(name, "MB", ours, (sides.peer.name, theirs), MEMORY_AIM)
    for kind, nodes in kinds[0].items():
        for metric in ("rss", "pss"):
            highest = max(getattr(usage, metric) for usage in nodes)
            name = f"{kind} with {replicas} tasks, {metric.upper()}, max"
            peer_values = [getattr(usage, metric) for usage in kinds[1].get(kind, ())]
            yield Row(
                name,
                "MB",
                highest,
                sides.peer.name if peer_values else "-",
                max(peer_values, default=None),
            )
