#!/usr/bin/env bash
# docker-py's `service.scale()` replaces the running tasks of a Swarm service, whereas `docker service scale` keeps
# them.
#
# Versions: docker-py 7.2.0 with Docker 28.5.2 (Debian sid), which this script runs, and with Docker 20.10.24.
#
# To change the replica count, docker-py reads the service spec with `insertDefaults=true`, and posts it back. The spec
# now contains values that were unset, such as `StopGracePeriod`, so Docker treats it as an update, and replaces each
# task with an identically configured one. `service.update()` and tools built on docker-py behave the same way. This
# happens once per service, because the spec then contains the values until `docker service update` or `docker stack
# deploy` removes them. To scale without an update, post the spec from `GET /services/{id}` with no defaults inserted.
#
# This script requires root. It downloads Docker from Debian sid and docker-py from PyPI to a temporary directory, and
# installs nothing on the host. It starts a separate engine in a network namespace. The engine pulls no images and runs
# no containers, because the service has a constraint that no node satisfies. It fails unless the output is:
#
#   docker service scale web=3   kept 2 of 2 tasks
#   service.scale(4)             kept 0 of 3 tasks
#   service.scale(5)             kept 4 of 4 tasks

# `program` prints several words: the dynamic loader, its options, and an executable.
# shellcheck disable=SC2046
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
stop() {
    # Stop dockerd first, because it needs containerd to shut down.
    for name in dockerd containerd; do
        if [[ -s $folder/$name.pid ]]; then
            kill "$(<"$folder/$name.pid")" 2>/dev/null || true
            while kill -0 "$(<"$folder/$name.pid")" 2>/dev/null; do sleep 0.1; done
        fi
    done
    awk -v folder="$folder/" 'index($2, folder) == 1 { print $2 }' /proc/self/mounts | xargs -r umount -l
    rm -rf "$folder"
}
trap stop EXIT

python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target "$folder/packages" docker==7.2.0

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder/root/usr"
touch "$folder/status"
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} sid main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends docker.io docker-cli containerd >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done
libraries=$(dirname "$(find "$folder/root/usr/lib" -name 'libc.so.6')")
program() {
    echo "$(find "$libraries/" -name 'ld-linux*') --library-path $libraries $(find "$folder/root/usr" -name "$1" -path '*bin*')"
}
$(program docker) --version

# Start an engine with a separate data directory and network namespace.
cat >"$folder/containerd.toml" <<TOML
version = 2
root = "$folder/containerd"
state = "$folder/containerd-state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "$folder/containerd.sock"
TOML
$(program containerd) --config "$folder/containerd.toml" 2>"$folder/containerd.log" &
echo $! >"$folder/containerd.pid"
for _ in {1..300}; do
    [[ -S $folder/containerd.sock ]] && break
    sleep 0.1
done
echo '{}' >"$folder/daemon.json"
export DOCKER_HOST=unix://$folder/docker.sock DOCKER_CONFIG=$folder
unshare --net sh -c 'ip link set lo up; echo $$ >"$0/dockerd.pid"; exec "$@"' "$folder" $(program dockerd) \
    --host "$DOCKER_HOST" --containerd "$folder/containerd.sock" --data-root "$folder/data" --exec-root "$folder/exec" \
    --pidfile "$folder/pid" --config-file "$folder/daemon.json" --iptables=false --ip6tables=false --bridge=none \
    2>"$folder/dockerd.log" &
for _ in {1..150}; do
    $(program docker) info >/dev/null 2>&1 && break
    sleep 0.2
done
$(program docker) swarm init --advertise-addr 127.0.0.1 >/dev/null
$(program docker) service create --detach --quiet --name web --replicas 2 --no-resolve-image --update-parallelism 0 \
    --constraint node.labels.none==here web >/dev/null

cat >"$folder/scale.py" <<'PYTHON'
import subprocess
import sys
import time

import docker

service = docker.from_env().services.get("web")


def tasks(count):
    """Wait until `count` tasks are desired and the set is stable, and return their IDs."""
    seen = None
    while True:
        found = {task["ID"] for task in service.tasks() if task["DesiredState"] == "running"}
        if found == seen and len(found) == count:
            return found
        seen = found
        time.sleep(2)


before = tasks(2)
for count in (3, 4, 5):
    if count == 3:
        name = "docker service scale web=3"
        subprocess.run([*sys.argv[1:], "service", "scale", "--detach", "web=3"], check=True, stdout=subprocess.DEVNULL)
    else:
        name = f"service.scale({count})"
        service.reload()
        service.scale(count)
    after = tasks(count)
    print(f"{name:28} kept {len(before & after)} of {len(before)} tasks")
    before = after
PYTHON
seen=$(PYTHONPATH=$folder/packages python3 "$folder/scale.py" $(program docker))
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
