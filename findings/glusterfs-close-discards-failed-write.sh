#!/usr/bin/env bash
# On GlusterFS, fsync can succeed after a failed write, if the application has started a child process in between.
#
# Version: 10.3-5 (Debian 12), with write-behind, which is on by default.
#
# The client acknowledges a write before it stores it. If storing fails, here because the disk is full, it retries until
# the next fsync or close, which discards the write and gets the error. A child process closes its copies of all
# descriptors, and ignores the result. The application's fsync then finds nothing to report.
#
# This script requires root, FUSE and Debian 12. It unpacks GlusterFS in a temporary directory, and runs it in separate
# namespaces. It fails unless the output is:
#
#   nothing in between: fsync failed, and the file has 0 of 4096 bytes
#   a child process runs: fsync succeeded, and the file has 0 of 4096 bytes
set -euo pipefail

if [[ $# == 0 ]]; then
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    cd "$directory"
    apt-get -qq download {glusterfs-{client,common,server},lib{glusterfs0,gfrpc0,gfxdr0}}=10.3-5 lib{urcu8,uring2,aio1,tirpc3} 2>/dev/null
    for package in ./*.deb; do dpkg-deb --extract "$package" root; done
    cd "$OLDPWD"
    unshare --mount --pid --fork --mount-proc bash "$0" "$directory" | tee "$directory/seen"
    sed -n 's/^#   //p' "$0" | diff - "$directory/seen"
    exit
fi

cd "$1"
mount -t overlay overlay -o "lowerdir=$PWD/root/usr:/usr" /usr
mkdir disk mount
mount -t tmpfs -o size=8M tmpfs disk
mkdir disk/brick
cat >client.vol <<END
volume disk
    type storage/posix
    option directory $PWD/disk/brick
    option reserve 0
end-volume
volume cache
    type performance/write-behind
    subvolumes disk
end-volume
END
LD_LIBRARY_PATH=$PWD/root/lib/x86_64-linux-gnu glusterfs --volfile "$PWD/client.vol" --log-file "$PWD/log" "$PWD/mount"
python3 - <<'END'
import contextlib, os, subprocess
for case in ("nothing in between", "a child process runs"):
    fd = os.open(f"mount/{case}", os.O_CREAT | os.O_WRONLY)
    with contextlib.suppress(OSError), open("disk/filler", "wb", buffering=0) as filler:
        while True:
            filler.write(bytes(4096))
    os.write(fd, b"x" * 4096)
    if "child" in case:
        subprocess.run("true", check=True)
    try:
        os.fsync(fd)
        result = "succeeded"
    except OSError:
        result = "failed"
    os.unlink("disk/filler")
    os.close(fd)
    print(f"{case}: fsync {result}, and the file has {os.path.getsize(f'disk/brick/{case}')} of 4096 bytes")
END
