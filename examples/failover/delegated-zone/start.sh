# Runs Knot only while this node is ready. Otherwise, resolvers ask another node.
set -eu
for pair in $ADDRESSES; do
    [ "${pair%=*}" != "$NODE" ] || address=${pair#*=}
done
: "${address:?ADDRESSES has no entry for $NODE}"
# Behind one-to-one NAT, this is the node's private address.
listen=$(ip route get "$address" | sed -n 's/.* src \([^ ]*\).*/\1/p')

{
    echo "@ 30 SOA ${NAME_SERVERS%% *}. hostmaster 1 3600 600 86400 30"
    for server in $NAME_SERVERS; do echo "@ 3600 NS $server."; done
    echo "@ 30 A $address"
} >/run/zone
cat >/run/knot.conf <<END
server:
  listen: $listen@53
  rundir: /run
  user: nobody
database:
  storage: /run
log:
  - target: stdout
    any: info
zone:
  - domain: $ZONE
    file: /run/zone
END
chown nobody /run

is_ready() {
    curl -fs --noproxy '*' --max-time 2 -o /dev/null http://127.0.0.1:7412/ready
}
while :; do
    until is_ready; do sleep 1; done
    knotd --config /run/knot.conf &
    # If Knot has exited, kill fails, and so does the task.
    while is_ready; do kill -0 $!; sleep 1; done
    kill $!
    wait $!
done
