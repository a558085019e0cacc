"""Regenerates the current version's files in tests/data. Run it with `make samples`, as root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import baseline, external_names
from tests.support.release_samples import (
    CURRENT_FILES,
    DATA,
    read_archive,
    to_plain_json,
    write_samples,
)


def write_archive() -> None:
    """Run a local cluster, and archive its files with the objects that this version reads."""
    with tempfile.TemporaryDirectory(prefix="skep-", dir="/tmp") as work:
        # The samples must not record the path of this checkout, or the machine's host name.
        commands, release = Path(work, "bin"), Path(work, "release")
        commands.mkdir()
        (commands / "skep").symlink_to(Path(sys.executable).with_name("skep"))
        script = ("unshare", "--uts", "bash", DATA / "make-release")
        subprocess.run(
            script, cwd=work, env={"PATH": f"{commands}:{os.defpath}:/usr/sbin"}, check=True
        )
        objects = to_plain_json(read_archive(release))
        (release / "objects.json").write_text(json.dumps(objects, indent=1, sort_keys=True))
        tar = ("tar", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-cJf")
        subprocess.run((*tar, CURRENT_FILES, "-C", release, "."), check=True)


def main() -> None:
    """Write the samples and the external names. `--allow-removals` applies to the names."""
    baseline.check_unreleased()
    write_samples()
    write_archive()
    external_names.main()


if __name__ == "__main__":
    main()
