#!/usr/bin/env bash
# Docker Compose 2.40 rejects a file that overrides a service from an `include`, but Compose 5.5 merges the definitions.
#
# Versions: 2.40.1 and 5.5.1 (docker-compose from conda-forge), without an engine.
#
# The included file defines the service `web`, and the including file changes one of its variables. A project that
# relies on this cannot be loaded with the older version. Both versions accept the `include` without the override.
#
# This script uses micromamba to install Compose in a temporary directory. It fails unless the output is:
#
#   2.40.1, include only: image: example/web MODE: included
#   2.40.1, with override: services.web conflicts with imported resource
#   5.5.1, include only: image: example/web MODE: included
#   5.5.1, with override: image: example/web MODE: overridden
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
export MAMBA_ROOT_PREFIX=$directory/mamba
versions=(2.40.1 5.5.1)
for version in "${versions[@]}"; do
    micromamba create --quiet --yes --prefix "$directory/$version" --channel conda-forge "docker-compose=$version" >/dev/null
done

echo "services: {web: {image: example/web, environment: {MODE: included}}}" >"$directory/included.yaml"
echo "include: [included.yaml]" >"$directory/plain.yaml"
cat >"$directory/override.yaml" <<'YAML'
include: [included.yaml]
services:
  web:
    environment: {MODE: overridden}
YAML

# Prints the service's image and variable, or the error.
load() {
    local config
    if config=$("$directory/$1/bin/docker-compose" -p shop --file "$directory/$2" config 2>&1); then
        echo "$(grep -o 'image: .*' <<<"$config") $(grep -o 'MODE: .*' <<<"$config")"
    else
        echo "$config"
    fi
}
output=$(
    for version in "${versions[@]}"; do
        echo "$version, include only: $(load "$version" plain.yaml)"
        echo "$version, with override: $(load "$version" override.yaml)"
    done
)
echo "$output"
[[ $output == "$expected" ]]
