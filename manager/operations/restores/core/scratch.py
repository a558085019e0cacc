"""Notices a dump that is loaded into a scratch volume instead of the mount that it stands for.

The selected mount need not stay empty in that case: it may receive the server's log. Scratch
volumes disappear with their task, so the task measures them itself.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable

from skep.domain.spec.storage import Mount, MountKind

# Logs and temporary files are also written during a load. Scratch volumes are taken to have the
# data only if their changed files have this size, this share of the backup's size, and this
# multiple of the mount's size. Growth would not do: a dump may replace files with smaller ones.
MIN_CHANGED_KIB = 64
MIN_SHARE = 0.25
FACTOR = 4

# Without `find` and `du`, all sizes are 0. There is no single "|"; see `runs.WAIT_FOR_SERVER`.
_SCRIPT = """skep_size() (
  set -f; total=0; IFS='
'
  for line in $(find "$@" -type f -exec du -k {{}} + 2> /dev/null < /dev/null || true); do
    kib=${{line%%[!0-9]*}}
    case $kib in [1-9]*) total=$((total + kib)) ;; esac
  done
  echo $total
)
skep_stamp=/dev/shm/skep-load.$$
trap 'rm -f $skep_stamp 2> /dev/null || true' EXIT
(: > $skep_stamp) 2> /dev/null || true
(
{command}
)
skep_kib=$(skep_size {scratch} -newer $skep_stamp)
if [ $skep_kib -ge {min_kib} ] && [ $skep_kib -ge $(({factor} * $(skep_size {own}))) ]; then
  echo {message} >&2
  exit 1
fi
"""


def watch_scratch(
    command: str, targets: Collection[str], mounts: Iterable[Mount], size_bytes: int
) -> str:
    """Return a shell command that also fails if `command` loads its dump into a scratch volume.

    Args:
        command: The service's restore command.
        targets: Where the run mounts the data that the dump stands for.
        mounts: All mounts of the run.
        size_bytes: The size of the backup, or 0 if it is unknown.
    """
    scratch = [m.target for m in mounts if m.kind is MountKind.VOLUME and not m.source]
    if not (scratch and targets):
        return command
    message = (
        f"the data was written to {' or '.join(scratch)}, but the dump stands for {min(targets)}; "
        "mount a named volume where the service stores the dumped data, and select it with "
        "x-backup.volumes"
    )
    return _SCRIPT.format(
        command=command,
        scratch=shlex.join(scratch),
        own=shlex.join(sorted(targets)),
        min_kib=max(MIN_CHANGED_KIB, int(size_bytes * MIN_SHARE) // 1024),
        factor=FACTOR,
        message=shlex.quote(message),
    )
