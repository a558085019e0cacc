#!/usr/bin/env bash
# After a restart, Docker takes any directory in `volumes` for a volume, even if no volume can have its name.
#
# Versions: Docker 28.5.2 (Debian sid), which this script runs.
#
# A hidden directory that another tool keeps there survives prunes only until dockerd restarts. Docker then lists it,
# and `docker volume prune --all` deletes it. Docker keeps a directory whose `_data` is a link to another place.
#
# This script requires root. It downloads Docker from Debian sid to a temporary directory, and installs nothing on the
# host. It starts a separate engine in private namespaces. It fails unless the output is:
#
#   before the restart: listed=[] kept=[.linked/file .plain/file]
#   after the restart: listed=[.linked .plain] kept=[.linked/file]

set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

# Unpack the Debian release's packages, including its libc. APT verifies their signatures.
mkdir -p "$folder"/{lists,archives}/partial "$folder"/root/usr
touch "$folder/status"
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $2 == "main" { print $3; exit }')
keys=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keys] ${mirror:?no Debian APT source is configured} sid main" >"$folder/sources.list"
apt=(apt-get -qq -o Dir::Etc::SourceList="$folder/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State="$folder" -o Dir::State::status="$folder/status" -o Dir::Cache="$folder"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" install --yes --download-only --no-install-recommends 'docker.io=28.5.2*' docker-cli containerd runc >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done

echo '{}' >"$folder/daemon.json"
cat >"$folder/run.sh" <<'SCRIPT'
set -eu
mount -t overlay -o "lowerdir=$1/root/usr:/usr" overlay /usr
mount -t tmpfs tmpfs /run
export PATH=/usr/sbin:/usr/bin DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$1
for phase in before after; do
    dockerd --data-root "$1/data" --config-file "$1/daemon.json" --iptables=false --ip6tables=false --bridge=none \
        2>"$1/dockerd.log" &
    for _ in $(seq 150); do
        docker info >/dev/null 2>&1 && break
        sleep 0.2
    done
    cd "$1/data/volumes"
    if [ $phase = before ]; then
        mkdir .plain .linked "$1/elsewhere"
        touch .plain/file .linked/file
        ln -s "$1/elsewhere" .linked/_data
    fi
    listed=$(docker volume ls --quiet | sort | xargs)
    docker volume prune --all --force >/dev/null
    echo "$phase the restart: listed=[$listed] kept=[$(echo .*/file)]"
    kill $!
    wait
done
SCRIPT
seen=$(unshare --mount --net --pid --fork --mount-proc sh "$folder/run.sh" "$folder")
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
