"""Regenerates the current version's files in tests/data. Run it with `make samples`, as root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import baseline
from tests.unit import test_external_names, test_old_files, test_old_messages


def write_archive() -> None:
    """Run a local cluster, and archive its files with the objects that this version reads."""
    with tempfile.TemporaryDirectory(prefix="skep-", dir="/tmp") as work:
        # The samples must not record the path of this checkout, or the machine's host name.
        commands, release = Path(work, "bin"), Path(work, "release")
        commands.mkdir()
        (commands / "skep").symlink_to(Path(sys.executable).with_name("skep"))
        script = ("unshare", "--uts", "bash", test_old_files.DATA / "make-release")
        subprocess.run(
            script, cwd=work, env={"PATH": f"{commands}:{os.defpath}:/usr/sbin"}, check=True
        )
        objects = test_old_files.to_plain_json(test_old_files.read_archive(release))
        (release / "objects.json").write_text(json.dumps(objects, indent=1, sort_keys=True))
        tar = ("tar", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-cJf")
        subprocess.run((*tar, test_old_files.CURRENT, "-C", release, "."), check=True)


def main() -> None:
    """Write the samples and the external names. `--allow-removals` applies to the names."""
    baseline.check_unreleased()
    test_old_messages.write_samples()
    write_archive()
    test_external_names.main()


if __name__ == "__main__":
    main()
