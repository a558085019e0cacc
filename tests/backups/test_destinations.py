"""`skep backup destination` against real S3 and SFTP servers."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

from skep.manager.operations.backups.adapters import probes
from tests.backups.node import sftp_repository
from tests.backups.stacks import PAGE, WAIT_S, back_up, deploy
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import Credentials, S3Server, SeaweedServer

SET, LIST, REMOVE = (("backup", "destination", verb) for verb in ("set", "ls", "rm"))


def write_keys(path: Path, keys: Credentials) -> Path:
    path.write_text("".join(f"{name}={value}\n" for name, value in keys.environ.items()))
    return path


def fail(cluster: LocalCluster, *words: str) -> str:
    """Run a command that must fail without changing any destination, and return its error."""
    before = cluster.rows(*LIST)
    result = cluster.run(*words)
    assert result.returncode != 0
    assert cluster.rows(*LIST) == before
    return result.stderr


def test_s3_with_shared_credentials(cluster: LocalCluster, s3: S3Server, tmp_path: Path) -> None:
    good = f"--credentials={write_keys(tmp_path / 'good', s3.manager)}"
    bad = f"--credentials={write_keys(tmp_path / 'bad', s3.manager._replace(secret_key='x'))}"
    add, shared = (*SET, "shared"), "--shared-credentials"
    assert shared in fail(cluster, *add, s3.url(), good)
    assert "check the access key" in fail(cluster, *add, s3.url(), bad, shared)
    assert "bucket exists" in fail(cluster, *add, s3.url() + "-missing", good, shared)
    result = cluster.run(*add, s3.url(), good, shared)
    assert result.returncode == 0, result.stderr
    assert probes.CAN_DELETE in result.stderr
    assert [path for path in s3.directory.rglob("*") if path.is_file()] == []
    assert "check the access key" in fail(cluster, *SET, "shared", bad, shared)
    cluster.skep(*SET, "shared", "--stack=shop-*")
    s3.stop()
    assert "connect" in fail(cluster, *SET, "shared")

    visible = str(cluster.rows(*LIST)) + str(cluster.rows("audit"))
    assert "SetBackupDestination" in visible
    visible += "".join(path.read_text() for path in cluster.home.rglob("*.log"))
    assert not any(key in visible for key in s3.manager)
    cluster.skep(*REMOVE, "shared")
    assert "built in" in fail(cluster, *REMOVE, "nodes")


def test_s3_permissions(
    cluster: LocalCluster, s3_with_policies: SeaweedServer, tmp_path: Path
) -> None:
    s3 = s3_with_policies
    manager, worker = write_keys(tmp_path / "m", s3.manager), write_keys(tmp_path / "w", s3.worker)
    add = (*SET, "offsite", s3.url("skep"))
    swapped = fail(cluster, *add, f"--credentials={worker}", f"--worker-credentials={manager}")
    assert "the manager credentials cannot delete" in swapped
    result = cluster.run(*add, f"--credentials={manager}", f"--worker-credentials={worker}")
    assert probes.CAN_OVERWRITE in result.stderr
    assert probes.CAN_REACH_CLUSTER in result.stderr
    assert probes.CAN_DELETE not in result.stderr

    [policy] = re.findall("```json([^`]+)", PAGE.read_text())
    s3.set_worker_policy(
        {
            statement["Resource"][0].removeprefix("arn:aws:s3:::backups"): statement["Action"]
            for statement in json.loads(policy)["Statement"]
        }
    )
    eventually(lambda: probes.CAN_REACH_CLUSTER not in cluster.run(*SET, "offsite").stderr, WAIT_S)
    assert probes.CAN_OVERWRITE in cluster.run(*SET, "offsite").stderr
    deploy(cluster, "shop", "offsite")
    back_up(cluster, "shop")
    assert "shop_db uses it" in fail(cluster, *REMOVE, "offsite")
    cluster.skep(*SET, "offsite", "--stack=blog")
    assert "restricted" in fail(cluster, "backup", "run", "shop")


class TlsServer(S3Server):
    """rclone with the certificate and key in its directory."""

    def _prepare_command(self) -> Sequence[str]:
        return (*super()._prepare_command(), "--cert=cert.pem", "--key=key.pem")


def test_s3_with_private_ca(cluster: LocalCluster, tmp_path: Path) -> None:
    command = "openssl req -x509 -nodes -subj /CN=s3 -keyout key.pem -out cert.pem -addext"
    subprocess.run((*command.split(), "subjectAltName=IP:127.0.0.1"), cwd=tmp_path, check=True)
    s3 = TlsServer(tmp_path)
    keys = f"--credentials={write_keys(tmp_path / 'keys', s3.manager)}"
    add = (*SET, "tls", s3.url().replace("http:", "https:"), keys, "--shared-credentials")
    try:
        s3.start()
        assert "certificate" in fail(cluster, *add)
        cluster.skep(*add, f"--ca-file={tmp_path}/cert.pem")
        deploy(cluster, "wiki", "tls")
        back_up(cluster, "wiki")
    finally:
        s3.stop()


def test_sftp(cluster: LocalCluster, tmp_path: Path) -> None:
    with sftp_repository(tmp_path) as repository:
        assert repository.endpoint is not None
        url = repository.endpoint.url.replace("://", "://root@")
        add = (*SET, "box", url, f"--credentials={tmp_path}/user")
        host_key, shared = f"--host-key={tmp_path}/host.pub", "--shared-credentials"
        assert "--host-key" in fail(cluster, *add, shared)
        error = fail(cluster, *add, shared, f"--host-key={tmp_path}/user.pub")
        assert "Host key verification failed" in error
        error = fail(cluster, *add, host_key, f"--worker-credentials={tmp_path}/host")
        assert "the worker credentials" in error
        assert "Permission denied" in error
        assert probes.CAN_DELETE in cluster.run(*add, host_key, shared).stderr
        assert list((tmp_path / "storage").iterdir()) == []
        cluster.skep(*SET, "box", f"--credentials={tmp_path}/user", shared)
        deploy(cluster, "blog", "box")
        back_up(cluster, "blog")
