"""A volume backup that 0.3.0 wrote can be restored by following CHANGELOG.md."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from skep.manager.operations.backups.core.settings import derive_password
from tests.support.local_cluster import ROOT, LocalCluster

REPOSITORY = "volumes/shop/shop_files-3rptbexm218vsqo260815tue0"
SNAPSHOT = "55bccafad745b37f2333786e1094bf0cf104f554bf0f2a9b6dd03df12fb2f2a2"
STACK = """\
services:
  db:
    command: ["sleep", "86400"]
    volumes: ["files:/srv/data"]
volumes:
  files:
"""


def test_backup_of_an_earlier_release_is_restored(cluster: LocalCluster, tmp_path: Path) -> None:
    sample = ROOT / "tests/data/volume-backup-0.3.0.tar.xz"
    subprocess.run(("tar", "-xf", sample, "-C", tmp_path), check=True)
    key = (tmp_path / "recovery-key").read_text().strip()
    section = (
        (ROOT / "CHANGELOG.md").read_text().partition("### Migrate from an earlier release")[2]
    )
    script = re.findall(r"```text\n(.*?)```", section, re.DOTALL)[0]
    values = {"REPOSITORY": REPOSITORY, "SNAPSHOT": SNAPSHOT, "RECOVERY_KEY": key}
    password = subprocess.check_output(
        ("sh", "-ec", f'exec 3>&1 >&2\n{script}printf %s "$RESTIC_PASSWORD" >&3'),
        cwd=tmp_path,
        env={**os.environ, **values},
        text=True,
    )
    assert password == derive_password(key, REPOSITORY)

    (tmp_path / "shop.yml").write_text(STACK)
    cluster.skep("stack", "deploy", "-c", str(tmp_path / "shop.yml"), "shop")
    cluster.skep("stop", "-p", "shop")
    cluster.skep("volume", "import", "shop_files", str(tmp_path / "volume.tar"))
    cluster.skep("start", "-p", "shop")
    assert cluster.skep("exec", "shop_db", "cat", "/srv/data/orders/1.txt") == "first order\n"
