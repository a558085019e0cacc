#!/usr/bin/env bash
# `docker ps` keeps listing a container as running if it exited while Docker's disk was full, even after space is freed.
#
# Version: Docker 20.10.24 (Debian 12).
#
# Docker first saves a container's new state to its directory, and updates the table behind `GET /containers/json` only
# if that write succeeds. `GET /containers/{id}/json` reads the container directly, and is correct. A client that missed
# the `die` event therefore cannot rely on the list, and must inspect the containers that it believes are running.
#
# This script requires root and Debian 12's docker.io and busybox-static packages. It starts an engine with a 64 MiB
# tmpfs in a temporary directory, and pulls no images. It fails unless the output is:
#
#   docker inspect: exited
#   docker ps:      running
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
pids=()
stop() {
    docker rm --force sleeper >/dev/null 2>&1 || true
    for pid in "${pids[@]}"; do
        kill "$pid" && wait "$pid" || true
    done
    awk -v prefix="$directory/" 'index($2, prefix) == 1 { print $2 }' /proc/self/mounts | sort -r | xargs -r umount -l
    rm -rf "$directory"
}
export DOCKER_HOST=unix://$directory/docker.sock DOCKER_CONFIG=$directory
trap stop EXIT

dockerd --version
mkdir -p "$directory"/{data,image}
mount -t tmpfs -o size=64m tmpfs "$directory/data"
cat >"$directory/containerd.toml" <<TOML
version = 2
root = "$directory/containerd"
state = "$directory/containerd-state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "$directory/containerd.sock"
TOML
containerd --config "$directory/containerd.toml" 2>"$directory/containerd.log" &
pids=($!)
for _ in {1..300}; do
    [[ -S $directory/containerd.sock ]] && break
    sleep 0.1
done
echo '{}' >"$directory/daemon.json"
unshare --net dockerd --host "$DOCKER_HOST" --containerd "$directory/containerd.sock" --data-root "$directory/data" \
    --exec-root "$directory/exec" --pidfile "$directory/pid" --config-file "$directory/daemon.json" \
    --iptables=false --ip6tables=false --bridge=none 2>"$directory/dockerd.log" &
pids=($! "${pids[@]}")
for _ in {1..150}; do
    docker info >/dev/null 2>&1 && break
    sleep 0.2
done

cp "$(command -v busybox)" "$directory/image/sleep"
tar -C "$directory/image" -c . | docker import - sleep >/dev/null
docker run --detach --name sleeper --network none sleep /sleep 1000 >/dev/null
dd if=/dev/zero of="$directory/data/fill" bs=1M 2>/dev/null || true
docker kill sleeper >/dev/null
docker wait sleeper >/dev/null
docker inspect sleeper >/dev/null # Blocks until Docker has handled the exit.
rm "$directory/data/fill"

seen="docker inspect: $(docker inspect --format '{{.State.Status}}' sleeper)
docker ps:      $(docker ps --all --format '{{.State}}')"
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
