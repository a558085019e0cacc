// A front end that sends POSTs to $API with the default agent of Node.js, and never retries.
// Four callers keep their connections busy. Bursts open more connections, which are idle in between.
// GET returns the number of responses from each version, and the number of each error.

const http = require("node:http");
const { setTimeout: delay } = require("node:timers/promises");

const api = new URL(process.env.API);
const client = require(`node:${api.protocol.slice(0, -1)}`);
const counts = {};

async function post() {
  const outcome = await new Promise((resolve) => {
    const fail = (error) => resolve(`error ${error.code}`);
    const request = client.request(api, { method: "POST" }, (response) => {
      let body = "";
      response.on("data", (chunk) => (body += chunk));
      response.on("end", () => resolve(body)).on("error", fail);
    });
    request.on("error", fail).end("order");
  });
  counts[outcome] = (counts[outcome] ?? 0) + 1;
}

async function repeat(concurrency, pauseMs) {
  for (;;) {
    await Promise.all(Array.from({ length: concurrency }, post));
    await delay(pauseMs);
  }
}

let isStarted = false;
http
  .createServer((_, response) => {
    if (!isStarted) {
      isStarted = true;
      for (let caller = 0; caller < 4; caller++) repeat(1, 0);
      repeat(12, 2500);
    }
    response.end(JSON.stringify(counts));
  })
  .listen(process.env.PORT, process.env.HOST);
