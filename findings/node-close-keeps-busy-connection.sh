#!/usr/bin/env bash
# After `server.close()`, a Node.js HTTP server keeps serving new requests on a connection that was busy at that moment.
#
# Version: Node.js 22.22.3 (conda-forge).
#
# `close()` stops listening and closes the idle connections, once. A request that is in flight still gets a response with
# `Connection: keep-alive`, and so does every later request on its connection. As long as the client keeps using it, the
# usual SIGTERM handler never finishes, and the process is eventually killed in the middle of a request. Setting
# `Connection: close` on the responses ends the connection.
#
# This script requires micromamba, and installs Node.js in a temporary directory. The server calls `close()` during the
# first of up to 100 requests from the default agent. The script fails unless the output is:
#
#   close() alone: 100 served, the last with Connection: keep-alive
#   close() and the header: 1 served, the last with Connection: close
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/node" --channel conda-forge nodejs=22.22.3 >/dev/null

cat >try.mjs <<'JAVASCRIPT'
import { once } from "node:events";
import http from "node:http";

for (const name of ["close() alone", "close() and the header"]) {
  const server = http.createServer((request, response) => {
    if (server.listening) server.close();
    if (name.endsWith("header")) response.setHeader("Connection", "close");
    response.end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${server.address().port}`;
  let served = 0;
  let header;
  try {
    for (; served < 100; served++) {
      const [response] = await once(http.get(url), "response");
      header = response.headers.connection;
      await once(response.resume(), "end");
      await new Promise(setImmediate);
    }
  } catch (error) {
    if (error.code !== "ECONNREFUSED") throw error;
  }
  console.log(`${name}: ${served} served, the last with Connection: ${header}`);
  server.closeAllConnections();
}
JAVASCRIPT
seen=$(node/bin/node try.mjs)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
