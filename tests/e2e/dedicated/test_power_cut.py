"""A power cut of a whole cluster, whose application exits unless its database is up."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.local_cluster import eventually, is_alive, kill_pid, local_cluster

WITHIN_S = 60.0
# The database is up once it has created "up", which it does only if "may-start" exists.
STACK = """
name: shop
services:
  db:
    command:
      - sh
      - -c
      - until test -e {0}/may-start; do sleep 0.1; done; touch {0}/up; exec sleep 3600
    healthcheck: {{test: [CMD, test, -e, {0}/up], interval: 1s, start_period: 5m}}
  app:
    command: [sh, -c, "test -e {0}/up && exec sleep 3600"]
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy:
      restart_policy: {{max_attempts: 1, delay: 100ms}}
"""


def test_application_waits_for_its_database_after_a_power_cut(tmp_path: Path) -> None:
    with TemporaryDirectory() as name:
        flags, stack = Path(name), tmp_path / "compose.yaml"
        flags.chmod(0o777)
        (flags / "may-start").touch()
        stack.write_text(STACK.format(flags))
        options = ("--managers", "1", "--workers", "1")
        with local_cluster(tmp_path / "home", *options, stack=stack) as cluster:
            tasks = cluster.running("shop_db") + cluster.running("shop_app")
            assert len(tasks) == 2
            cluster.kill("m1", "w1")
            for task in tasks:
                # Its shim dies first, so that nothing records the exit.
                stat = Path(f"/proc/{task['pid']}/stat").read_text()
                kill_pid(int(stat.rpartition(")")[2].split()[1]))
                with suppress(ProcessLookupError):
                    kill_pid(task["pid"])
            eventually(lambda: not any(is_alive(task["pid"]) for task in tasks), WITHIN_S)
            for flag in ("may-start", "up"):
                (flags / flag).unlink()

            cluster.start("w1", "m1")
            eventually(cluster.has_leader, WITHIN_S)
            reason = "waiting for its dependency shop_db"
            eventually(lambda: reason in cluster.run("why", "service/shop_app").stdout, WITHIN_S)
            assert reason in cluster.run("ps", "-p", "shop").stderr

            (flags / "may-start").touch()
            eventually(lambda: cluster.running("shop_app"), WITHIN_S)
            history = cluster.sdk.tasks.list(service="shop_app", all=True)
            assert [task.attempt for task in history] == [0, 0]
