#!/usr/bin/env bash
# On a GlusterFS volume with three replicas, a lock can fail although two replicas are up and in sync.
#
# Version: 10.3-5 (Debian 12).
#
# A file that is opened while one replica is down is not opened there when the replica returns, but only when its
# descriptor is next used for I/O or fstat. Locking does not count. If another replica then goes down, every lock on the
# descriptor fails with EBADFD. SQLite uses the descriptor of its -shm file only for locks and for a memory mapping.
#
# This script requires root, FUSE and Debian 12. It unpacks GlusterFS in a temporary directory, and runs it in separate
# namespaces. It fails unless the output is:
#
#   not used since the replica returned: File descriptor in bad state
#   fstat since the replica returned: locked
set -euo pipefail

if [[ $# == 0 ]]; then
    expected=$(sed -n 's/^#   //p' "$0")
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    packages=(glusterfs-{client,common,server} lib{glusterfs0,gfapi0,gfchangelog0,gfrpc0,gfxdr0,glusterd0})
    (cd "$directory" && apt-get -qq download "${packages[@]/%/=10.3-5}" liburcu8 liburing2 libaio1 libtirpc3 2>/dev/null)
    for package in "$directory"/*.deb; do dpkg-deb --extract "$package" "$directory/root"; done
    seen=$(unshare --mount --net --pid --fork --mount-proc bash "$0" "$directory")
    echo "$seen"
    if [[ $seen != "$expected" ]]; then
        echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
        exit 1
    fi
    exit
fi

cd "$1"
# GlusterFS loads its modules from a fixed path.
mount -t overlay overlay -o "lowerdir=$PWD/root/usr:/usr" /usr
mount -t tmpfs tmpfs /run
mkdir /run/gluster mount
ip link set lo up
export LD_LIBRARY_PATH=$PWD/root/lib/x86_64-linux-gnu

volume() {
    printf 'volume %s\ntype %s\n' "$1" "$2"
    printf '%s\n' "${@:3}" end-volume
}
for n in 0 1 2; do
    mkdir -p "brick$n/.glusterfs"
    {
        volume posix storage/posix "option directory $PWD/brick$n"
        volume locks features/locks "subvolumes posix"
        volume brick features/index "option index-base $PWD/brick$n/.glusterfs/indices" "subvolumes locks"
        volume server protocol/server "option transport-type tcp" "option transport.socket.listen-port 2500$n" \
            "option auth.addr.brick.allow *" "option auth-path brick" "subvolumes brick"
    } >"brick$n.vol"
    volume "client$n" protocol/client "option transport-type tcp" "option remote-host 127.0.0.1" \
        "option remote-port 2500$n" "option remote-subvolume brick" >>client.vol
done
volume replicas cluster/replicate "option quorum-type auto" "subvolumes client0 client1 client2" >>client.vol

await() {
    for _ in {1..300}; do
        grep -qsxF "child_up[$1] = $2" mount/.meta/graphs/active/replicas/private && return
        sleep 0.1
    done
    tail ./*.log >&2
    return 1
}
start() {
    glusterfsd --no-daemon --volfile "brick$1.vol" --log-file "$PWD/brick$1.log" &
    bricks[$1]=$!
}
for n in 0 1 2; do start $n; done
glusterfs --volfile "$PWD/client.vol" --log-file "$PWD/client.log" --attribute-timeout=0 "$PWD/mount"
for n in 0 1 2; do await $n 1; done
touch mount/unused mount/used
kill "${bricks[1]}"
await 1 0
exec 3<>mount/unused 4<>mount/used
start 1 3>&- 4>&-
await 1 1
python3 -c 'import os; os.fstat(4)'
until [[ $(find -L "/proc/${bricks[1]}/fd" -maxdepth 1 -samefile brick1/used) ]]; do sleep 0.1; done
kill "${bricks[2]}"
await 2 0
python3 - <<'END'
import fcntl
for fd, case in ((3, "not used"), (4, "fstat")):
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX)
        result = "locked"
    except OSError as error:
        result = error.strerror
    print(f"{case} since the replica returned: {result}")
END
