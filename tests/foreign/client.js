// Runs a scenario using grpc-js, with the files in proto/ loaded by proto-loader.
//
//     node client.js SCENARIO PROTO
//
// This is the JavaScript equivalent of client.py.
const fs = require("fs");
const path = require("path");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [scenarioFile, proto] = process.argv.slice(2);
const DEADLINE_MS = 60_000;
const POLL_MS = 100;
const scenario = JSON.parse(fs.readFileSync(scenarioFile));
const known = scenario.known;
const form = { keepCase: true, longs: String, enums: String, bytes: String };
const files = fs.readdirSync(path.join(proto, "skep/v1")).map((file) => `skep/v1/${file}`);
const definitions = loader.loadSync(files, { ...form, includeDirs: [proto] });
const api = grpc.loadPackageDefinition(definitions).skep.v1;
const clients = {};

// Return a client for the admin, or for a user with a certificate from an earlier response.
function client(user, service) {
  const read = (name) => fs.readFileSync(path.join(scenario.identity, name));
  const userPem = (part) => Buffer.from(known[`${user}_${part}`], "base64");
  const pair = user ? [userPem("key"), userPem("cert")] : [read("key.pem"), read("cert.pem")];
  const host = `manager.${scenario.cluster_id}`;
  const options = { "grpc.ssl_target_name_override": host, "grpc.default_authority": host };
  const credentials = grpc.credentials.createSsl(read("ca.pem"), ...pair);
  const key = `${user} ${service}`;
  return (clients[key] ??= new api[service](scenario.address, credentials, options));
}

// Make a call and yield its responses.
async function* call(user, name, requests) {
  const [service, method] = name.split("/");
  const stub = client(user, service);
  const { requestStream, responseStream } = api[service].service[method];
  const options = { deadline: Date.now() + DEADLINE_MS };
  if (!responseStream) {
    yield await new Promise((resolve, reject) =>
      stub[method](requests[0], options, (error, response) => (error ? reject(error) : resolve(response))),
    );
    return;
  }
  const stream = requestStream ? stub[method](options) : stub[method](requests[0], options);
  if (requestStream) requests.forEach((request) => stream.write(request));
  try {
    yield* stream;
  } finally {
    // Cancel the stream once the caller has received enough responses.
    stream.on("error", () => {});
    stream.cancel();
  }
}

// Make a unary call through the multiplexed Calls stream.
async function* callOnStream(user, name, requests) {
  const [service, method] = name.split("/");
  const { requestSerialize, responseDeserialize } = api[service].service[method];
  const data = requestSerialize(requests[0]);
  const batch = { calls: [{ id: 1, method: `skep.v1.${name}`, data }] };
  for await (const { responses: answers } of call(user, "Control/StreamCalls", [batch])) {
    const [{ failure, data }] = answers;
    if (failure) throw Object.assign(new Error(failure.message), { code: grpc.status[failure.code] });
    yield responseDeserialize(Buffer.from(data ?? "", "base64"));
    return;
  }
}

// Replace each "$name" with a value saved from an earlier response.
function substitute(content) {
  if (Array.isArray(content)) return content.map(substitute);
  if (content !== null && typeof content === "object")
    return Object.fromEntries(Object.entries(content).map(([key, value]) => [key, substitute(value)]));
  return typeof content === "string" && content[0] === "$" ? known[content.slice(1)] : content;
}

// Return whether a response contains the expected values. Lists may have extra elements.
function contains(actual, expected) {
  if (Array.isArray(expected))
    return expected.every((value) => (actual ?? []).some((item) => contains(item, value)));
  if (expected !== null && typeof expected === "object")
    return Object.entries(expected).every(([key, value]) => contains(actual?.[key], value));
  return actual === expected;
}

// Make a step's call once, and return a description of the mismatch, or "" on success.
async function runStep(invoke, step) {
  const expected = substitute(step.answers);
  let last;
  try {
    for await (last of invoke(step.user, step.call, substitute(step.requests))) {
      if (contains(last, expected[0])) {
        for (const [name, where] of Object.entries(step.keep)) {
          known[name] = where.split(".").reduce((response, part) => response?.[part], last);
          if (known[name] === undefined) return `response is missing ${where}`;
        }
        expected.shift();
      }
      if (!expected.length) break;
    }
  } catch (error) {
    if (error.code === undefined) throw error;
    return grpc.status[error.code] === step.fails ? "" : `failed with ${error.message}`;
  }
  return expected.length || step.fails ? `unexpected response: ${JSON.stringify(last)}` : "";
}

async function main() {
  for (const step of scenario.steps) {
    const [service, method] = step.call.split("/");
    const { requestStream, responseStream } = api[service].service[method];
    for (const invoke of requestStream || responseStream ? [call] : [call, callOnStream]) {
      const deadline = Date.now() + DEADLINE_MS;
      for (let problem; (problem = await runStep(invoke, step)); ) {
        if (Date.now() > deadline) throw new Error(`${JSON.stringify(step)}: ${invoke.name} ${problem}`);
        await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      }
    }
  }
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
