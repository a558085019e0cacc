// Node.js programs with default settings: node callers.js api|h2c|echo|front ADDRESS PORT.
// The test appends the code that handles the stop signal.
const http = require("node:http");
const http2 = require("node:http2");
const net = require("node:net");
const { setTimeout: sleep } = require("node:timers/promises");

const [role, address, port] = process.argv.slice(-3);
// Makes the response to a POST span several segments.
const PADDING = "0123456789".repeat(800);

// Responds with $VERSION. "/stream" is silent for five seconds between two parts.
async function respond(request, response) {
  await new Promise((resolve) => request.on("end", resolve).resume());
  const isStream = request.url === "/stream";
  if (isStream) response.write("first ");
  await sleep(isStream ? 5000 : 50);
  response.end(process.env.VERSION + (isStream ? "" : PADDING));
}

// Responds to each request with the bytes that its path encodes in hex.
function echo(socket) {
  socket.on("error", () => {}).on("data", async (request) => {
    await sleep(50);
    socket.write(Buffer.from(String(request).split(" ")[1].slice(1), "hex"));
  });
}

function post(url, agent) {
  return new Promise((resolve) => {
    const fail = (error) => resolve(`failed: ${error.code}`);
    const request = http.request(url, { method: "POST", agent }, (response) => {
      let body = "";
      response.on("data", (data) => (body += data)).on("error", fail);
      response.on("end", () => resolve(body.replace(PADDING, "")));
    });
    request.on("error", fail).end("order");
  });
}

// Calls each of $TARGETS without retries, and responds with the outcomes since the last request.
function front() {
  let outcomes = {};
  async function call(url, pauseMs, agent) {
    for (;;) {
      const outcome = await post(url, agent);
      const counts = (outcomes[url] ??= {});
      counts[outcome] = (counts[outcome] ?? 0) + 1;
      if (pauseMs || outcome.startsWith("failed")) await sleep(pauseMs || 50);
    }
  }
  for (const url of process.env.TARGETS.split(" ")) {
    for (const pauseMs of [0, 0, 20, 200]) call(url, pauseMs);
    // Each of these stands for another process with the default agent, and is idle most of the time.
    for (let pauseMs = 1300; pauseMs < 3500; pauseMs += 230) {
      call(url, pauseMs, new http.Agent(http.globalAgent.options));
    }
  }
  return http.createServer((_, response) => {
    response.end(JSON.stringify(outcomes));
    outcomes = {};
  });
}

const servers = {
  api: () => http.createServer(respond),
  h2c: () => http2.createServer(respond),
  echo: () => net.createServer(echo),
  front,
};
// The tests append the documented recipe, which uses this name.
globalThis.server = servers[role]().listen(Number(port), address);
