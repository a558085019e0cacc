#!/usr/bin/env bash
# `docker stack config` and `docker stack deploy` drop everything after a comment in a folded command.
#
# Versions: the Docker 28.5.2 CLI (Debian sid), which this script runs. `docker compose config` 2.40.3 treats the
# comment as arguments instead.
#
# In YAML, `command: >` joins lines into one, and a line that starts with # is ordinary text. Docker splits the joined
# line as a shell would, so # starts a comment that also covers all subsequent lines. There is no warning, and the
# service starts with missing arguments. With `command: |`, the lines stay separate, and only the comment line is
# dropped.
#
# This script downloads the Docker CLI from Debian sid to a temporary directory, using the host's APT mirror. It
# installs nothing on the host, and does not require a daemon. It fails unless the output is:
#
#   command: >   serve --port 80
#   command: |   serve --port 80 --host web
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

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
"${apt[@]}" install --yes --download-only --no-install-recommends docker-cli >/dev/null
for name in bin lib lib64 sbin; do
    mkdir "$folder/root/usr/$name"
    ln -s "usr/$name" "$folder/root/$name"
done
for package in "$folder"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$folder/root"
done
libraries=$(dirname "$(find "$folder/root/usr/lib" -name 'libc.so.6')")
docker=("$(find "$libraries/" -name 'ld-linux*')" --library-path "$libraries" "$folder/root/usr/bin/docker")
"${docker[@]}" --version

# Print the arguments that Docker parses from three lines, the second of which is a comment.
try() {
    cat >"$folder/stack.yml" <<STACK
services:
  web:
    image: web
    command: $1
      serve --port 80
      # for the time being
      --host web
STACK
    words=$("${docker[@]}" stack config -c "$folder/stack.yml" | sed -n 's/^ *- "\{0,1\}\([^"]*\)"\{0,1\}$/\1/p')
    echo "command: $1   $(xargs <<<"$words")"
}
seen=$(try '>' && try '|')
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
