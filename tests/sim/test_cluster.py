"""The whole cluster with every fault, and the proof that its safeguards are needed.

The seeds are fixed, so that a result depends only on the code; the sim-long suite runs many
new ones. They are spread over two processes. A failure prints the command that shows it again.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.sim.ablations import cluster as ablations
from tests.sim.ablations.cluster import ABLATIONS
from tests.sim.environment.world import simulate
from tests.sim.long import scenario

pytestmark = pytest.mark.sim

ROOT = Path(__file__).parent.parent.parent
PROCESSES = 2
Job = tuple[str, Any]


@pytest.fixture(scope="module")
def jobs(request: pytest.FixtureRequest) -> Iterator[dict[Job, Future[Any]]]:
    """All simulations that this module's tests need, by scenario and seed, started in the order
    of the tests."""
    wanted: dict[Job, None] = {}
    for item in request.session.items:
        callspec = getattr(item, "callspec", None)
        if item.path == request.path and callspec is not None and "job" in callspec.params:
            wanted[callspec.params["job"]] = None
    context = multiprocessing.get_context("spawn")
    with (
        mock.patch.dict(os.environ, PYTHONHASHSEED="1"),
        ProcessPoolExecutor(PROCESSES, mp_context=context, initializer=_quiet) as pool,
    ):
        yield {job: pool.submit(_run, job) for job in wanted}
        pool.shutdown(wait=True, cancel_futures=True)


def _quiet() -> None:
    logging.basicConfig(level=logging.CRITICAL)


def _run(job: Job) -> int | str | None:
    """The seed that has found an ablation, or the hash of a simulation's events."""
    name, what = job
    if name == "ablation":
        return ablations.found_by(what)
    return simulate(name, scenario(name), what).digest


def _name(job: Job) -> str:
    return str(job[1])


def _of(name: str, *seeds: int) -> list[Job]:
    return [(name, seed) for seed in seeds]


# Of the first seeds, the cheapest that have all kinds of faults, with and without storage.
@pytest.mark.parametrize("job", _of("cluster", 0, 1, 2, 5, 7), ids=_name)
def test_a_storm_is_survived(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("cluster", 502), ids=_name)
def test_an_address_is_reused_in_the_command_that_releases_it(
    jobs: dict[Job, Future[Any]], job: Job
) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", [*_of("cluster", 820549351), *_of("drains", 502)], ids=str)
def test_a_stack_rollback_removes_new_services_and_cancels_pruning(
    jobs: dict[Job, Future[Any]], job: Job
) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("datagrams", 1), ids=_name)
def test_a_storm_is_survived_with_lost_heartbeats(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("hooks", 2), ids=_name)
def test_hooks_run_once_and_in_their_order(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("calm", 0, 2), ids=_name)
def test_without_faults_nothing_goes_wrong(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", [*_of("data", 0, 3), *_of("calm-data", 200)], ids=str)
def test_random_stacks_keep_one_writer_and_their_data(
    jobs: dict[Job, Future[Any]], job: Job
) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("returns", 1), ids=_name)
def test_returning_machines_keep_their_tasks(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("copies", 2), ids=_name)
def test_no_acknowledged_write_is_lost_when_nodes_that_store_are_replaced(
    jobs: dict[Job, Future[Any]], job: Job
) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", [*_of("lost-changes", 1), *_of("lost-answers", 1)], ids=str)
def test_what_was_lost_comes_again_once(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


STEPS = (
    "attachments",
    "clocks-set-back",
    "common-files",
    "crowds",
    "cut-off",
    "damaged-records",
    "disk-pressure",
    "drained-jobs",
    "duplicate-accepted",
    "duplicates",
    "files",
    "hanging",
    "history",
    "lost-machine",
    "migrated-data",
    "misspelt",
    "new-address",
    "one-is-full",
    "one-refuses",
    "open-order",
    "lost-volumes",
    "removed-volumes",
    "original-returns",
    "outages",
    "previews",
    "rare-tests",
    "repaired-jobs",
    "restart-loop",
    "stacks",
    "standby",
    "stolen-root",
    "taking-turns",
    "unrecorded-volume",
)


@pytest.mark.parametrize("job", [(name, 0) for name in STEPS], ids=str)
def test_nothing_goes_wrong_where_safeguards_are_missed(
    jobs: dict[Job, Future[Any]], job: Job
) -> None:
    """They are short, and each step would fail without one safeguard."""
    jobs[job].result()


@pytest.mark.parametrize("job", _of("few-jobs-on-time", 1), ids=_name)
def test_jobs_run_on_time(jobs: dict[Job, Future[Any]], job: Job) -> None:
    """Managers die and their clocks jump. `jobs-on-time` has more than 1,000 runs."""
    jobs[job].result()


@pytest.mark.parametrize("job", _of("everywhere", 3), ids=_name)
def test_a_global_service_follows_its_nodes(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", _of("memberships", 1), ids=_name)
def test_removed_nodes_are_refused_and_others_renew(jobs: dict[Job, Future[Any]], job: Job) -> None:
    jobs[job].result()


@pytest.mark.parametrize("job", [("ablation", name) for name in ABLATIONS], ids=_name)
def test_every_safeguard_is_needed(jobs: dict[Job, Future[Any]], job: Job) -> None:
    found = jobs[job].result()
    assert found is not None, f"no seed fails without this safeguard: {job[1]}"


@pytest.mark.parametrize("job", _of("calm", 2), ids=_name)
def test_one_seed_gives_one_run_under_any_hash_seed(jobs: dict[Job, Future[Any]], job: Job) -> None:
    """Also in a process that has run others before."""
    name, seed = job
    output = subprocess.run(
        [sys.executable, "-m", "tests.sim.long", "--scenario", name, "--seed", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "2"},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=900.0,
    ).stdout
    assert jobs[job].result() in output
