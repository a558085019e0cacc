"""The tutorial's application on a single server with 1 GB of memory and no swap."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.pages import text
from tests.pages.tutorial_site import Site
from tests.support.hubimages import images
from tests.support.local_cluster import ROOT
from tests.support.pebble import pebble
from tests.support.testmachines import (
    ADDRESSES,
    HOST_ADDRESS,
    RUN_DIR,
    inside,
    isolated_machines,
    list_oom_kills,
    list_pids,
    machine_cgroup,
)

# The rest of the gigabyte is left for the kernel's own memory, which no cgroup accounts for.
MEMORY_MB = 900
RELEASES = 10
# Unpacking the large test images can take longer than the default timeout.
TIMEOUT = "4m"
CGROUP = RUN_DIR / "m1/memory"
HOME = RUN_DIR / "m1/root/root"


def run(script: str) -> str:
    """Run a script as a systemd unit, so that it counts toward the machine's memory limit."""
    unit = ("systemd-run", "--quiet", "--wait", "--pipe", "--uid=root", "--working-directory=/root")
    return inside("m1", *unit, "sh", "-ec", script)


def read_anonymous_mb() -> int:
    """Return the machine's anonymous memory, with either cgroup version."""
    counters = dict(line.split() for line in (CGROUP / "memory.stat").read_text().splitlines())
    return int(counters.get("total_rss") or counters["anon"]) >> 20


def list_instances() -> str:
    """Return the IDs of the daemons and containers that a release must not restart."""
    units = "docker skep-manager skep-agent skep-netproxy"
    return run(f"systemctl show -p MainPID {units}; docker ps -qf name=git_db -f name=ingress")


@pytest.mark.timeout(1800)
def test_ten_releases_fit(tmp_path: Path) -> None:
    [package] = (ROOT / "dist").glob("skep_*_amd64.deb")
    steps = text.read(ROOT / "docs/getting-started/tutorial.md")
    [stack] = (step.text for step in steps if isinstance(step, text.StackFile))
    earlier_kills = list_oom_kills("m1")
    with (
        isolated_machines(package, ["m1"], images(with_gitea=True), MEMORY_MB),
        pebble(tmp_path, ADDRESSES["m1"], host=HOST_ADDRESS) as ca,
    ):
        (tmp_path / "root.pem").write_text(ca.root)
        (HOME / "ca.pem").write_text(ca.own_root.read_text())
        site = Site(tmp_path / "root.pem")
        run("skep init; openssl rand -hex 16 | skep secret create git-password -")
        acme = f"--certificates {ca.directory} --ca-file ca.pem --email you@example.org"
        run(f"skep ingress enable --engine docker {acme} --timeout {TIMEOUT}")
        instances, containers = set(), set()
        for release in range(1 + RELEASES):
            image = f"gitea:1.{25 + release % 2}"
            (HOME / "compose.yaml").write_text(stack.replace("gitea:1.25", image))
            run(f"skep deploy --wait-timeout {TIMEOUT}")
            site.wait_until_serving("m1")
            instances.add(list_instances())
            containers.add(run("docker ps -qf name=git_web"))
            assert list_oom_kills("m1") <= earlier_kills
            print(f"release {release}: {read_anonymous_mb()} MB of anonymous memory")
        assert len(instances) == 1
        assert len(containers) == 1 + RELEASES
        # The limit must apply to containers too.
        machine = machine_cgroup("m1")
        assert not (list_pids(machine) - list_pids(CGROUP)) & list_pids(machine)
