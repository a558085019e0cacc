"""What `skep init` and `skep join` write survives a power cut that follows at once."""

from __future__ import annotations

from pathlib import Path

from tests.compose.cluster import Cluster, Project, install
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, VolatileMachine, create_machines


def test_new_nodes_run_containers_after_a_power_cut(directory: Path) -> None:
    with create_machines(directory, 2, kind=VolatileMachine) as machines:
        first, second = machines
        operator = Project(first, "/")

        def wait_for_nodes(count: int) -> None:
            eventually(
                lambda: operator.run("node", "ls").stdout.count("Ready") == count, DEADLINE_S
            )

        for machine in machines:
            install(machine)
            machine.execute("sync", "--file-system", "/var/lib")
        operator.skep("init", "--advertise-addr", first.address)
        first.start_skep()
        wait_for_nodes(1)
        Cluster(machines).join(second, operator.skep("join-token", "worker", "--quiet").strip())
        wait_for_nodes(2)
        for machine in machines:
            machine.power_off()
        for machine in machines:
            machine.boot()
        wait_for_nodes(2)
        options = ("--name", "web", "--mode", "global", "--publish", "8000:80", "--image", BUSYBOX)
        operator.skep("service", "create", "--timeout", "60s", *options, "--", "httpd", "-f")
        for machine in machines:
            assert machine.run("docker", "ps", "--quiet").stdout
