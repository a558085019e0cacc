#!/usr/bin/env bash
# Docker Compose rejects its own output if a service has an optional dependency that is not in an active profile.
#
# Version: 5.5.1 (docker-compose from conda-forge), without an engine.
#
# `depends_on` with `required: false` can reference a service in an inactive profile. Compose accepts the file, and
# starts only the dependent service. `docker compose config` omits the inactive service, but keeps the dependency on it.
# This output is often saved, or passed to tools such as `docker stack deploy`, but Compose itself reports it as
# invalid.
#
# This script uses micromamba to install Compose in a temporary directory. It fails unless the output is:
#
#   the file: taken
#   its own output: service "web" depends on undefined service "db": invalid compose project
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
export MAMBA_ROOT_PREFIX=$folder/mamba
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge docker-compose=5.5.1 >/dev/null

cat >"$folder/compose.yaml" <<'YAML'
name: shop
services:
  web:
    image: example/web
    depends_on:
      db: {condition: service_started, required: false}
  db:
    image: example/db
    profiles: [data]
YAML

read_file() {
    if { "$folder/env/bin/docker-compose" --file "$1" config >"$folder/read.yaml"; } 2>&1; then echo taken; fi
}
output=$(
    echo "the file: $(read_file "$folder/compose.yaml")"
    mv "$folder/read.yaml" "$folder/printed.yaml"
    echo "its own output: $(read_file "$folder/printed.yaml")"
)
echo "$output"
[[ $output == "$expected" ]]
