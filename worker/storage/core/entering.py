"""Builds shell commands that enter a volume without following symlinks, and stay inside it.

Any node can replace `volumes` or `volumes/NAME` in the shared directory with a symlink at any time.
A script therefore changes into the directory first, verifies its physical path, and from then on
refers to it only as `.`.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from shlex import quote

# Tasks or a file server can replace directories with symlinks while tar is running. The script
# is therefore confined to the volume, the node's binaries, and the user names that ACLs need. It
# can write only to the volume and cannot open any device. With a fourth argument, it can also read
# the directory open on file descriptor 8, at /source.
CONFINE_SCRIPT = """
mount -t tmpfs -o nodev,nosuid,mode=755 skep /mnt
mkdir /mnt/mnt /mnt/etc
for path in /usr /bin /sbin /lib /lib64; do
  if [ -L "$path" ]; then
    cp -P "$path" /mnt
  elif [ -d "$path" ]; then
    mkdir "/mnt$path"
    mount --bind "$path" "/mnt$path"
    mount -o remount,bind,ro,nodev "/mnt$path"
  fi
done
# These may hold configuration and keys.
for path in /mnt/usr/local /mnt/usr/lib/ssl; do
  if [ -d "$path" ] && [ ! -L "$path" ]; then mount -t tmpfs -o ro skep "$path"; fi
done
for path in /etc/passwd /etc/group /etc/ld.so.cache; do
  if [ -f "$path" ]; then cp "$path" /mnt/etc; fi
done
if [ -n "$4" ]; then
  mkdir /mnt/source
  mount --no-canonicalize --bind /proc/self/fd/8 /mnt/source
  mount -o remount,bind,ro,nodev,nosuid /mnt/source
  exec 8<&-
fi
mount -o remount,bind,ro /mnt
mount --no-canonicalize --bind . /mnt/mnt
mount -o remount,bind,nodev,nosuid /mnt/mnt
exec chroot /mnt sh -c "cd /mnt
$0"
"""


def path_below(shared: str, device: str) -> str:
    """Return the path of `device` relative to `shared`.

    Returns "" if `device` is outside `shared` or `shared` is empty.
    """
    path = PurePosixPath(device)
    is_below = shared != "" and PurePosixPath(shared) in path.parents
    return str(path.relative_to(shared)) if is_below else ""


def enter_command(shared: str, relative: str) -> str:
    """Return a command that changes to the directory `relative` in `shared`.

    The command fails with a message if the path goes through a symlink. `shared` itself is chosen
    by the admin and may contain symlinks.
    """
    message = quote(f"{shared}/{relative} is reached through a symbolic link")
    return (
        f'{{ cd -P -- {quote(shared)} && _skep_path="$(pwd -P)"/{quote(relative)} && '
        f'cd -P -- "$_skep_path" && '
        f'{{ [ "$(pwd -P)" = "$_skep_path" ] || ! echo {message} >&2; }}; }}'
    )
