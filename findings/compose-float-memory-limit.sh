#!/usr/bin/env bash
# Docker Compose silently drops a memory limit that is written as a floating-point number.
#
# Version: 5.5.1 (docker-compose from conda-forge), without an engine.
#
# The schema allows any number for `mem_limit`, and Go templates, such as Helm's, print large numbers with an exponent.
# Compose accepts 1.073741824e+09 without a warning, but the service has no limit. The same text works if it is quoted.
#
# This script uses micromamba to install Compose in a temporary directory. It fails unless the output is:
#
#   1073741824: "1073741824"
#   "1.073741824e+09": "1073741824"
#   1.073741824e+09: no limit
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
export MAMBA_ROOT_PREFIX=$directory/mamba
micromamba create --quiet --yes --prefix "$directory/env" --channel conda-forge docker-compose=5.5.1 >/dev/null

output=$(
    for value in 1073741824 '"1.073741824e+09"' 1.073741824e+09; do
        echo "services: {web: {image: example/web, mem_limit: $value}}" >"$directory/compose.yaml"
        config=$("$directory/env/bin/docker-compose" -p shop --file "$directory/compose.yaml" config 2>&1) || exit
        limit=$(sed -n 's/^ *mem_limit: //p' <<<"$config")
        echo "$value: ${limit:-no limit}"
    done
)
echo "$output"
[[ $output == "$expected" ]]
