// API requests, and the dialogs in which users confirm changes.

import { el, fill, saveFocus } from "./dom.js";
import { call, post } from "./login.js";

// Delay before a page reloads its data, so that a burst of changes causes only one request.
export const REFRESH_DELAY_MS = 400;

/** Performs a read request. Throws an Error with the server's message on failure. */
export async function query(endpoint, params = {}) {
  return parseResponse(await call(`/ask/${endpoint}?${new URLSearchParams(params)}`));
}

/**
 * Calls `read` now and again after each `refresh`, coalescing repeated calls. Results go to `show` and errors
 * to `fail`. Out-of-order responses and responses that arrive after `close` are dropped.
 */
export function createLoader(read, show, fail) {
  let [timer, dueAt] = [0, Infinity];
  let [lastRequested, lastShown] = [0, 0];

  async function run() {
    dueAt = Infinity;
    const requestId = (lastRequested += 1);
    const deliver = await read().then((result) => () => show(result), (error) => () => fail(error));
    if (requestId < lastShown) return;
    lastShown = requestId;
    deliver();
  }

  run();
  return {
    refresh(delayMs = REFRESH_DELAY_MS) {
      const deadline = performance.now() + delayMs;
      if (dueAt <= deadline) return;
      clearTimeout(timer);
      dueAt = deadline;
      timer = setTimeout(run, delayMs);
    },
    close() {
      clearTimeout(timer);
      lastShown = Infinity;
    },
  };
}

/**
 * Plans a change, or applies it if `params.is_confirmed` is set. Throws an Error with the server's message on
 * failure. For an invalid file, the error's `problems` is a list of {text, line, column}.
 */
export async function send(endpoint, params) {
  return parseResponse(await post(`/do/${endpoint}`, params));
}

async function parseResponse(response) {
  const body = await response.json().catch(() => ({ problem: `server responded with status ${response.status}` }));
  if (!response.ok) throw Object.assign(new Error(body.problem), { problems: body.problems });
  return body;
}

/** Replaces the content of the modal dialog and opens it. Focus is restored when the dialog closes. */
function show(content, focusTarget) {
  const dialog = document.getElementById("dialog");
  if (!dialog.open) {
    const restore = saveFocus(document.getElementById("main"));
    dialog.addEventListener("close", restore, { once: true });
  }
  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  focusTarget?.focus();
}

/** Shows the plan and the equivalent command for a change, and applies it if the user confirms. */
export async function change(title, endpoint, params) {
  const dialog = document.getElementById("dialog");
  const body = el("div", {}, el("p", {}, "…"));
  const problem = el("p", { class: "problem", role: "alert" });
  const confirmButton = el("button", { class: "main", type: "submit", disabled: true }, title);
  const cancelButton = el("button", { type: "button", on: { click: () => dialog.close() } }, "Cancel");
  const form = el("form", { method: "dialog" }, el("h2", { id: "dialog-title" }, title), body, problem, el("div", { class: "buttons" }, cancelButton, confirmButton));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    confirmButton.disabled = true;
    try {
      const { notes } = await send(endpoint, { ...params, is_confirmed: true });
      if (notes?.length) showLines(title, notes);
      // Another dialog may have replaced this one during the request.
      else if (form.isConnected) dialog.close();
    } catch (error) {
      fill(problem, error.message);
      confirmButton.disabled = false;
      confirmButton.focus();
    }
  });
  show(form, cancelButton);
  try {
    const plan = await send(endpoint, params);
    fill(
      body,
      plan.effects.map(planLine),
      plan.command ? el("div", { class: "command" }, el("code", {}, plan.command), copyButton(plan.command)) : null,
    );
    confirmButton.classList.toggle("danger", plan.is_dangerous);
    confirmButton.disabled = false;
    confirmButton.focus();
  } catch (error) {
    fill(body);
    fill(problem, error.message);
  }
}

/**
 * Prompts for values and then confirms the resulting change. Each field is {name, label, value, rows,
 * options}: `rows` makes it a text area and `options` makes it a drop-down list.
 */
export function edit(title, endpoint, params, fields) {
  const dialog = document.getElementById("dialog");
  const inputs = fields.map(({ name, label, value = "", rows, options }) => {
    const choices = options?.map((option) => el("option", {}, option));
    const input = el(options ? "select" : rows ? "textarea" : "input", { name, rows, spellcheck: "false", "aria-label": label }, choices);
    if (!options) input.value = value;
    return input;
  });
  const submit = (event) => {
    event.preventDefault();
    change(title, endpoint, { ...params, ...Object.fromEntries(inputs.map((input) => [input.name, input.value])) });
  };
  const cancelButton = el("button", { type: "button", on: { click: () => dialog.close() } }, "Cancel");
  show(
    el(
      "form",
      { on: { submit } },
      el("h2", { id: "dialog-title" }, title),
      inputs.map((input, index) => el("label", {}, fields[index].label, input)),
      el("div", { class: "buttons" }, cancelButton, el("button", { class: "main" }, "Review changes")),
    ),
  );
}

/** Returns a button for an action, or null if the action is not listed in `may`. */
export function action(may, text, endpoint, run) {
  return may.includes(endpoint) ? el("button", { on: { click: run } }, text) : null;
}

/** Renders one line of a plan, highlighting diff lines that start with "+" or "-". */
function planLine(text) {
  const look = { "- ": "removed", "+ ": "added" }[text.slice(0, 2)];
  return el("p", { class: look ? `difference ${look}` : text.startsWith("warning: ") ? "warning-line" : null }, text);
}

/** Shows lines in a dialog. */
export function showLines(title, lines) {
  const close = el("button", {}, "Close");
  show(el("form", { method: "dialog" }, el("h2", { id: "dialog-title" }, title), el("div", {}, lines.map(planLine)), el("div", { class: "buttons" }, close)));
}

export function copyButton(text) {
  const button = el("button", { type: "button", class: "small" }, "Copy");
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(text);
    fill(button, "Copied");
    setTimeout(() => fill(button, "Copy"), 1500);
  });
  return button;
}
