// Calls of the server, and changes that the user confirms first.

import { el, fill, keepFocus } from "./dom.js";
import { call, post } from "./login.js";

// What is on a page is read again after changes, but not for each of many.
export const READ_PERIOD_MS = 400;

/** The answer to a read. Throws an Error with the server's sentence. */
export async function ask(what, query = {}) {
  return answer(await call(`/ask/${what}?${new URLSearchParams(query)}`));
}

/**
 * Reads something now, and again soon after `again` was called, but not for each of many changes.
 * `show` gets what was read and `fail` an Error, in the order in which it was asked for, and nothing after
 * `close`.
 */
export function reader(read, show, fail) {
  let [timer, at] = [0, Infinity];
  let [asked, shown] = [0, 0];

  async function run() {
    at = Infinity;
    const turn = (asked += 1);
    const use = await read().then((found) => () => show(found), (error) => () => fail(error));
    if (turn < shown) return;
    shown = turn;
    use();
  }

  run();
  return {
    again(delayMs = READ_PERIOD_MS) {
      const wanted = performance.now() + delayMs;
      if (at <= wanted) return;
      clearTimeout(timer);
      at = wanted;
      timer = setTimeout(run, delayMs);
    },
    close() {
      clearTimeout(timer);
      shown = Infinity;
    },
  };
}

/**
 * Plans a change, or makes it if `given.is_confirmed`. Throws an Error with the server's sentence, which
 * may have `problems`: {text, line, column} of a file.
 */
export async function send(what, given) {
  return answer(await post(`/do/${what}`, given));
}

async function answer(response) {
  const found = await response.json().catch(() => ({ problem: `the server answered ${response.status}` }));
  if (!response.ok) throw Object.assign(new Error(found.problem), { problems: found.problems });
  return found;
}

/**
 * Shows something in the page's dialog, in place of what is there. When that closes, the focus returns to
 * where it was.
 */
function show(content, first) {
  const dialog = document.getElementById("dialog");
  if (!dialog.open) {
    const back = keepFocus(document.getElementById("main"));
    dialog.addEventListener("close", back, { once: true });
  }
  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  first?.focus();
}

/** Shows what a change will do, with the command line for it, and makes it if the user agrees. */
export async function change(title, what, given) {
  const dialog = document.getElementById("dialog");
  const body = el("div", {}, el("p", {}, "…"));
  const problem = el("p", { class: "problem", role: "alert" });
  const go = el("button", { class: "main", type: "submit", disabled: true }, title);
  const stop = el("button", { type: "button", on: { click: () => dialog.close() } }, "Cancel");
  const form = el("form", { method: "dialog" }, el("h2", { id: "dialog-title" }, title), body, problem, el("div", { class: "buttons" }, stop, go));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    go.disabled = true;
    try {
      await send(what, { ...given, is_confirmed: true });
      // By now, there may be another one.
      if (form.isConnected) dialog.close();
    } catch (error) {
      fill(problem, error.message);
      go.disabled = false;
      go.focus();
    }
  });
  show(form, stop);
  try {
    const plan = await send(what, given);
    fill(
      body,
      plan.effects.map(sentence),
      plan.command ? el("div", { class: "command" }, el("code", {}, plan.command), copyButton(plan.command)) : null,
    );
    go.classList.toggle("danger", plan.is_dangerous);
    go.disabled = false;
    go.focus();
  } catch (error) {
    fill(body);
    fill(problem, error.message);
  }
}

/**
 * Asks for values, and then for consent to the change that they make. `fields` are {name, label,
 * value, rows, options}; with rows, a field has several lines, and with options, one of these is chosen.
 */
export function edit(title, what, given, fields) {
  const dialog = document.getElementById("dialog");
  const inputs = fields.map(({ name, label, value = "", rows, options }) => {
    const choices = options?.map((each) => el("option", {}, each));
    const input = el(options ? "select" : rows ? "textarea" : "input", { name, rows, spellcheck: "false", "aria-label": label }, choices);
    if (!options) input.value = value;
    return input;
  });
  const submit = (event) => {
    event.preventDefault();
    change(title, what, { ...given, ...Object.fromEntries(inputs.map((each) => [each.name, each.value])) });
  };
  const stop = el("button", { type: "button", on: { click: () => dialog.close() } }, "Cancel");
  show(
    el(
      "form",
      { on: { submit } },
      el("h2", { id: "dialog-title" }, title),
      inputs.map((each, place) => el("label", {}, fields[place].label, each)),
      el("div", { class: "buttons" }, stop, el("button", { class: "main" }, "See what changes")),
    ),
  );
}

/** A button for something that the user `may` do; null for all else. */
export function action(may, text, what, run) {
  return may.includes(what) ? el("button", { on: { click: run } }, text) : null;
}

/** A sentence, or a line of a comparison, which begins with its sign. */
function sentence(text) {
  const look = { "- ": "removed", "+ ": "added" }[text.slice(0, 2)];
  return el("p", { class: look ? `difference ${look}` : null }, text);
}

/** Shows lines in a dialog. */
export function showLines(title, lines) {
  const close = el("button", {}, "Close");
  show(el("form", { method: "dialog" }, el("h2", { id: "dialog-title" }, title), el("div", {}, lines.map(sentence)), el("div", { class: "buttons" }, close)));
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
