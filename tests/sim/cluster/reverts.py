"""Reverts the disks of managers to a snapshot, as a hypervisor does."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import NamedTuple

from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.world import SimNode


class DiskSnapshot(NamedTuple):
    """The disks of some processes, and what the checkers knew at that time."""

    disks: dict[SimNode, SimDisk]
    checker: ClusterChecker


def take_snapshot(cluster: SimCluster, workers: Sequence[Worker] = ()) -> DiskSnapshot:
    """Copy the disks of all managers, and the state directories of `workers`."""
    managers = cluster.processes[: len(cluster.control_addresses)]
    processes = (*managers, *(p for worker in workers for p in (worker.agent, worker.proxy)))
    disks = {process: copy_disk(process, process.disk) for process in processes}
    return DiskSnapshot(disks, _copy_checker(cluster, cluster.checker))


def revert(cluster: SimCluster, snapshot: DiskSnapshot) -> None:
    """Cut the power of the processes in a snapshot, and boot them from it."""
    for process, disk in snapshot.disks.items():
        process.crash(is_power_lost=True)
        process.disk = copy_disk(process, disk)
    checker = _copy_checker(cluster, snapshot.checker)
    checker.continue_after_revert(cluster.checker)
    cluster.checker = checker
    cluster.managers.clear()
    for process in snapshot.disks:
        process.boot()


def copy_disk(process: SimNode, source: SimDisk) -> SimDisk:
    """Return a disk for a process, with the contents of another."""
    world = process.world
    disk = SimDisk(process.name, world.rng(f"disk:{process.name}.{process.lives}"), world.trace)
    disk.copy_from(source)
    return disk


def _copy_checker(cluster: SimCluster, checker: ClusterChecker) -> ClusterChecker:
    return copy.deepcopy(checker, {id(kept): kept for kept in (cluster.world, checker.data)})
