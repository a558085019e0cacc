"""Three managers serve requests and commits through random releases, backups and faults.

`MINUTES` is the duration, and `SEED` repeats the steps of an earlier run.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from random import Random

import pytest

from tests.compose.cluster import create_cluster
from tests.durability.postgres import find_installation
from tests.soak import resources, steps
from tests.soak.site import BACKUP_PERIOD_MINUTES, VOLUME, Site, Writer
from tests.support import dockerd, netns
from tests.support.local_cluster import eventually
from tests.support.s3 import s3_server
from tests.support.servers import DockerMachine
from tests.support.settings import MINUTES

# For the setup, both measurements, and a first round that takes longer than MINUTES.
OVERHEAD_S = 3600
# An agent still has seven descriptors for each task shortly after the task has stopped.
RELEASE_S = 60.0


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster that runs the stack, with a client writing to the database."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        pytest.fail(reason)
    installation = find_installation()
    if installation is None or not (shutil.which("restic") and shutil.which("rsync")):
        pytest.fail("requires more packages: apt-get install postgresql restic rsync")
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    writer = Writer(installation, f"{secrets.token_hex(4)}-")
    with (
        writer.writing(),
        create_cluster(directory, role="manager") as cluster,
        s3_server(directory / "s3", cluster.client.address, cluster.client.enter_network) as bucket,
    ):
        site = Site(cluster, writer, bucket, directory)
        site.create(installation)
        yield site


class Run:
    """Takes steps, and verifies the site after each."""

    def __init__(self, site: Site, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.log_entries = 0
        """The largest size of the Raft log so far."""
        self._site = site
        self._seed = seed

    def warm_up(self) -> None:
        """Run the database on every node, because daemons load code for moves on first use."""
        site = self._site
        for _ in site.nodes:
            target = site.nodes[site.nodes.index(site.locate_database()) - 1]
            site.skep("volume", "move", VOLUME, target.name, "--overwrite")
        steps.back_up(site, Random(self._seed))

    def take_steps(self, duration_s: float) -> None:
        """Take steps in shuffled rounds. The first round is completed however long it takes."""
        site, random = self._site, Random(self._seed)
        deadline = time.monotonic() + duration_s
        while True:
            for step in random.sample(steps.STEPS, len(steps.STEPS)):
                number = self.counts.total() + 1
                if number > len(steps.STEPS) and time.monotonic() > deadline:
                    return
                site.log(f"===== seed {self._seed}, step {number}: {step.__name__}")
                step(site, Random(random.random()))
                site.verify()
                self.counts[step.__name__] += 1
                # The leader does the most work, so the witness has that role whenever it can.
                site.make_leader(site.witness)
                self._record_progress()

    def measure(
        self, baseline: dict[str, resources.Usage] | None = None
    ) -> dict[str, resources.Usage]:
        """Drain each node in turn, and return its usage once that is within the limits."""
        usage = {}
        for node in self._site.nodes:
            with steps.drained(self._site, node):
                if baseline is not None:
                    self._wait_for_release(node, baseline[node.name])
                usage[node.name] = resources.measure(node)
                stopped = len(self._site.list_containers(node, "--all"))
                self._site.log(f"{node.name} has {stopped} stopped containers")
        return usage

    def _wait_for_release(self, node: DockerMachine, baseline: resources.Usage) -> None:
        def is_released() -> bool:
            return not resources.find_leaks(baseline, resources.measure(node), self.log_entries)

        # The test reports what remains, after it has printed the table.
        with contextlib.suppress(AssertionError):
            eventually(is_released, RELEASE_S)

    def _record_progress(self) -> None:
        site = self._site
        self.log_entries = max(self.log_entries, site.count_log_entries())
        usage = resources.measure_daemons(site.witness)
        daemons = ", ".join(
            f"{name} " + "/".join(str(usage[f"{name} {kind}"]) for kind in resources.ALLOWANCES)
            for name in resources.DAEMONS
        )
        site.log(
            f"load average {os.getloadavg()[0]:.1f}, {self.log_entries} log entries; "
            f"KiB/descriptors/threads on {site.witness.name}: {daemons}"
        )


@pytest.mark.timeout(60 * MINUTES + OVERHEAD_S)
def test_soak(site: Site) -> None:
    seed = int(os.environ.get("SEED") or secrets.randbelow(1_000_000))
    run, report = Run(site, seed), site.load.report
    pids = resources.list_pids(site.witness)
    assert pids.keys() == resources.DAEMONS.keys()
    try:
        with site.sending_requests():
            site.verify()
            run.warm_up()
            first = run.measure()
            run.take_steps(60 * MINUTES)
            last = run.measure(first)
    finally:
        site.check_history()
        scheduled = len(site.backups) - site.manual_backups
        site.log(
            f"seed {seed}: {run.counts.total()} steps {dict(sorted(run.counts.items()))}\n"
            f"{report.total} requests in {report.duration_s / 60:.1f} minutes, "
            f"{len(report.failures)} failed\n"
            f"{site.writer.total} commits, {site.writer.forgotten} discarded by restores\n"
            f"{scheduled} scheduled backups, {site.manual_backups} manual backups"
        )
    print(resources.format_table(first, last))
    for node, usage in last.items():
        for leak in resources.find_leaks(first[node], usage, run.log_entries):
            site.report(f"{node}: {leak}")
    assert resources.list_pids(site.witness) == pids, "a daemon of the witness was restarted"
    # A fault can delay a backup until the next one is due.
    assert scheduled >= report.duration_s // (2 * 60 * BACKUP_PERIOD_MINUTES)
    assert not site.problems, "\n".join(site.problems)
