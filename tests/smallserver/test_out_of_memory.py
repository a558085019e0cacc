"""A worker stays in the cluster when its tasks use up its memory."""

from __future__ import annotations

import json

import pytest

from bench.footprint.clusters import DEADLINE_S, SkepCluster, build_images
from tests.support.local_cluster import ROOT, eventually
from tests.support.testmachines import RUN_DIR, inside, isolated_machines, list_oom_kills

MEMORY_MB = 900
# Each process is smaller than the router and the agent, which the kernel would kill by default.
ALLOCATE = """
for i in $$(/bin/busybox seq 60); do
    /bin/busybox dd if=/dev/zero bs=20M count=1 | /bin/busybox sleep 3600 &
    /bin/busybox sleep 0.5
done
echo allocated
wait
"""


def list_instances() -> str:
    """Return the IDs of the worker's daemons, router and web server."""
    units = "docker containerd skep-agent skep-netproxy"
    script = f"systemctl show -p MainPID {units}; docker ps -qf name=app_web -f name=ingress"
    return inside("w1", "sh", "-ec", script)


@pytest.mark.timeout(1800)
def test_kernel_kills_only_tasks() -> None:
    [package] = (ROOT / "dist").glob("skep_*_amd64.deb")
    cluster = SkepCluster("m1", "w1")
    leak = {
        "image": "web:1",
        "command": ["/bin/busybox", "sh", "-c", ALLOCATE],
        "deploy": {"placement": {"constraints": ["node.role==worker"]}},
    }
    earlier_kills = list_oom_kills("w1")
    with isolated_machines(package, ["m1", "w1"], build_images(), MEMORY_MB):
        cluster.create()
        cluster.enable_router()
        cluster.deploy(1)
        instances = list_instances()

        (RUN_DIR / "m1/root/root/leak.yml").write_text(json.dumps({"services": {"leak": leak}}))
        cluster.skep("deploy", "-c", "/root/leak.yml", "leak")
        eventually(
            lambda: "allocated" in cluster.skep("service", "logs", "leak_leak"),
            DEADLINE_S,
            "the last allocation",
        )

        kills = list_oom_kills("w1") - earlier_kills
        assert kills
        assert [kill for kill in kills if ",task=busybox," not in kill] == []
        assert cluster.is_serving()
        # The tasks of a lost node would have been replaced.
        assert list_instances() == instances
