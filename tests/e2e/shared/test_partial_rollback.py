"""A failed deploy on a real cluster does not downgrade a database that has migrated its files."""

from __future__ import annotations

import subprocess
from pathlib import Path

from skep.cli.errors import Exit
from tests.support.local_cluster import LocalCluster

# Like a real database, it upgrades its files at startup and cannot read a later format.
DATABASE = """\
cd "$1"
test "$(cat format 2>/dev/null || echo 0)" -le "$2" || { echo unsupported format >&2; exit 1; }
echo "$2" >format
test "$2" != 3 || { echo migration failed >&2; exit 1; }
exec sleep 1000
"""
STACK = """\
name: ledger
services:
  db:
    command: sh {directory}/db.sh {directory}/data {db}
    volumes: ["data:{directory}/data"]
    deploy: {{update_config: {{monitor: 3s}}}}
  web:
    command: sh -c '{web}'
    depends_on: [db]
    deploy: {{update_config: {{monitor: 3s}}, rollback_config: {{monitor: 0s}}}}
volumes: {{data: }}
"""
SERVES = "exec sleep 1000"


def test_a_rollback_does_not_downgrade_data(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "ledger.yaml"
    (tmp_path / "db.sh").write_text(DATABASE)

    def run(command: str, db: int, web: str) -> subprocess.CompletedProcess[str]:
        file.write_text(STACK.format(directory=tmp_path, db=db, web=web))
        return cluster.run(command, "-p", "ledger", "-c", str(file), within_s=120.0)

    def db_version() -> str:
        spec = cluster.sdk.services.get("ledger_db").service.spec
        return (*spec.task.run.command, *spec.task.run.args)[-1]

    try:
        assert run("deploy", 1, SERVES).returncode == Exit.OK
        assert "not rolled back once started" in run("plan", 2, "exit 1").stdout

        broken_web = run("deploy", 2, "exit 1")
        assert broken_web.returncode == Exit.ROLLED_BACK, broken_web.stderr
        assert "db stays on its new version" in broken_web.stderr
        assert db_version() == "2"
        assert all(view.is_converged for view in cluster.sdk.services.list(stack="ledger"))
        assert "not rolled back to protect data: db" in cluster.skep("history", "-p", "ledger")
        assert "db stays" in cluster.run("why", "-p", "ledger").stdout

        broken_db = run("deploy", 3, SERVES)
        assert broken_db.returncode == Exit.PAUSED, broken_db.stderr
        assert "db went down" in broken_db.stderr
        assert "skep rollback -p ledger  " in broken_db.stderr

        assert cluster.sdk.stacks.plan_rollback("ledger", 3).rollback.downgrades == ("ledger_db",)
        unconfirmed = cluster.run("rollback", "-p", "ledger")
        assert unconfirmed.returncode == Exit.USAGE
        assert "earlier version of db" in unconfirmed.stderr
        assert "--force" in unconfirmed.stderr
        assert db_version() == "3"
        cluster.skep("rollback", "-p", "ledger", "--force", "--detach")
        assert db_version() == "2"
    finally:
        cluster.run("stack", "rm", "--volumes", "--force", "ledger")
