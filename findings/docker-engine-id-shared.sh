#!/usr/bin/env bash
# Two Docker engines on one host report the same engine ID, although they share no containers, images or volumes.
#
# Version: Docker 20.10.24 (Debian 12).
#
# The ID in `GET /info` is derived from /etc/docker/key.json, and neither --data-root nor --config-file changes that
# path. A client that uses the ID to determine whether two sockets share the same volumes must also compare the data
# root.
#
# This script requires root and Debian 12's docker.io package. It starts two engines in a temporary directory, with a
# private /etc/docker. It fails unless the output is:
#
#   volumes of a: data
#   volumes of b: none
#   engine IDs:   equal
set -euo pipefail
[[ ${1-} == private ]] || exec unshare --mount --net "$BASH" "$0" private

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
pids=()
stop() {
    for pid in "${pids[@]}"; do
        kill "$pid" && wait "$pid" || true
    done
    umount -l "$directory" && rmdir "$directory"
}
mount -t tmpfs tmpfs "$directory"
trap stop EXIT
mount -t tmpfs tmpfs /etc/docker
export DOCKER_CONFIG=$directory

engine() { docker --host "unix://$directory/$1.sock" "${@:2}"; }

dockerd --version
for name in a b; do
    dockerd --host "unix://$directory/$name.sock" --data-root "$directory/$name" --exec-root "$directory/$name.exec" \
        --pidfile "$directory/$name.pid" --iptables=false --bridge=none --storage-driver=vfs 2>"$directory/$name.log" &
    pids+=($!)
    for _ in {1..300}; do
        engine "$name" info >/dev/null 2>&1 && break
        sleep 0.2
    done
done

engine a volume create data >/dev/null
volumes_a=$(engine a volume ls --quiet) volumes_b=$(engine b volume ls --quiet)
id_a=$(engine a info --format '{{.ID}}') id_b=$(engine b info --format '{{.ID}}')
seen="volumes of a: ${volumes_a:-none}
volumes of b: ${volumes_b:-none}
engine IDs:   $([[ -n $id_a && $id_a == "$id_b" ]] && echo equal || echo different)"
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
