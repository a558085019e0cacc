#!/bin/sh
# Runs the given command. If the first argument is a flag, the command is traefik.
[ "${1#-}" = "$1" ] || set -- traefik "$@"
exec "$@"
