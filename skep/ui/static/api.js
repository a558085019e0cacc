// API requests.

import { call, post } from "./login.js";

// Delay before a page reloads its data, so that a burst of changes causes only one request.
export const REFRESH_DELAY_MS = 400;

/** Performs a read request. Throws an Error with the server's message on failure. */
export async function query(endpoint, params = {}) {
  return parseResponse(await call(`/ask/${endpoint}?${new URLSearchParams(params)}`));
}

/**
 * Calls `read` now, after each change and after each `refresh`, coalescing repeated calls. Results go to `show` and errors
 * to `fail`. Out-of-order responses and responses that arrive after `close` are dropped.
 */
export function createLoader(read, show, fail) {
  let [timer, dueAt] = [0, Infinity];
  let [lastRequested, lastShown] = [0, 0];

  async function run() {
    clearTimeout(timer);
    dueAt = Infinity;
    const requestId = (lastRequested += 1);
    const deliver = await read().then((result) => () => show(result), (error) => () => fail(error));
    if (requestId < lastShown) return;
    lastShown = requestId;
    deliver();
  }

  run();
  addEventListener("applied", run);
  return {
    refresh(delayMs = REFRESH_DELAY_MS) {
      const deadline = performance.now() + delayMs;
      if (dueAt <= deadline) return;
      clearTimeout(timer);
      dueAt = deadline;
      timer = setTimeout(run, delayMs);
    },
    close() {
      removeEventListener("applied", run);
      clearTimeout(timer);
      lastShown = Infinity;
    },
  };
}

/**
 * Applies the change that `plan` describes. Returns its result, which has `is_applied`, or else the new plan if
 * the change would now do something else.
 */
export async function apply(endpoint, params, plan, confirmation = "") {
  const response = await send(endpoint, { ...params, is_confirmed: true, digest: plan.digest, confirmation });
  if (response.is_applied && !response.goto) dispatchEvent(new Event("applied"));
  return response;
}

/**
 * Plans a change. Throws an Error with the server's message on
 * failure. For an invalid file, the error's `problems` is a list of {text, line, column}.
 */
export async function send(endpoint, params) {
  return parseResponse(await post(`/do/${endpoint}`, params));
}

async function parseResponse(response) {
  const body = await response.json().catch(() => ({ problem: `server responded with status ${response.status}` }));
  if (!response.ok) throw Object.assign(new Error(body.problem), { problems: body.problems, status: response.status });
  return body;
}
