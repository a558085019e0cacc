#!/.standin/sh
# shellcheck shell=sh
# Stands in for every entrypoint and health check of the corpus, including `sh` and `bash`.
#
# One-shots and health checks run the script that is named after the hash of their arguments.
# A one-shot without arguments is identified by its image instead.
# Other main processes serve a random ID on each port in STANDIN_PORTS.
# shellcheck disable=SC2123 # The image has no other directory with commands.
PATH=/.standin
script=/.standin/commands/$(printf '%s\n' "$@" | md5sum | cut -c 1-32)
once=$script.once
[ $# != 0 ] || once=/.standin/commands/$STANDIN_IMAGE.once

fetch() {
    timeout 5 wget -Y off -q -O - "http://$1/id"
}

if [ $$ != 1 ] && [ $PPID != 1 ] && [ -e "$script.health" ]; then
    # shellcheck source=/dev/null
    . "$script.health"
elif [ -e "$once" ]; then
    # shellcheck source=/dev/null
    . "$once"
else
    trap 'exit 0' TERM INT QUIT
    cat /proc/sys/kernel/random/uuid >/dev/shm/id
    for port in $STANDIN_PORTS; do
        httpd -p "$port" -h /dev/shm
    done
    touch /dev/shm/ready
    sleep 86400 &
    wait
fi
