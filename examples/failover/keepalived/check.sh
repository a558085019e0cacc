#!/bin/sh
# Usage: check.sh INTERFACE ADDRESS. Succeeds if this node is ready.
curl -fs --noproxy '*' --max-time 1 -o /dev/null http://127.0.0.1:7412/ready || exit 1

# A node that is cut off from its peers also takes the address, because it cannot tell whether it is
# the last survivor. The ready holder therefore keeps announcing it, and clients follow.
if [ -n "$(ip address show dev "$1" to "$2")" ]; then
    arping -q -U -c 1 -I "$1" "$2" &
fi
