// The dialogs of every change: its form, its plan and its result.
//
// The server sends offers (see skep/ui/changes.py), with null in place of those that the user may not use, so
// pages have no permission logic. `buttons(data.offers)` renders a page's offers and `rowButtons(row.offers)` a
// row's. A button asks for the offer's fields, shows the plan, applies it if the user confirms, and shows the
// result if there is one. An "applied" event on the window then makes the page reload its data.

import { apply, send } from "./api.js";
import { el, fill, saveFocus } from "./dom.js";
import { abbreviate, copy, mask, maskedView } from "./values.js";

const dialog = document.getElementById("dialog");
// Set while closing the dialog would lose a result that is shown only once.
let isHeld = false;
dialog.addEventListener("keydown", (event) => isHeld && event.key === "Escape" && event.preventDefault());
dialog.addEventListener("cancel", (event) => isHeld && event.preventDefault());
addEventListener("beforeunload", (event) => isHeld && event.preventDefault());

/** Renders offers as a group of buttons, or returns null if there are none. */
export function buttons(offers, look = null) {
  const controls = (offers ?? []).filter(Boolean).map((offer) => button(offer, look));
  return controls.length ? el("div", { class: "buttons" }, controls) : null;
}

export const rowButtons = (offers) => buttons(offers, "small");

/** Renders one offer, or returns null if it was removed. */
export function button(offer, look = null) {
  if (!offer) return null;
  if (offer.href) return el("a", { href: offer.href, class: ["button", look].join(" ").trim() }, offer.label);
  const isDestructive = offer.change.startsWith("remove") || offer.params?.choice === "empty";
  const classes = [look, isDestructive && "removes"].filter(Boolean).join(" ");
  // With the offer in the markup, `refill` replaces a button whose parameters have changed.
  return el("button", { type: "button", class: classes || null, "aria-label": offer.title, data: { params: JSON.stringify(offer.params) }, on: { click: () => openOffer(offer) } }, offer.label);
}

/** Closes the dialog, unless it has a result that the user has yet to save. */
export function dismiss() {
  if (!isHeld) dialog.close();
}

/** Replaces the content of the dialog and opens it. On closing, it is emptied and the focus is restored. */
function show(form, focusTarget) {
  if (!dialog.open) {
    const restore = saveFocus(document.getElementById("main"));
    const onClose = () => {
      if (dialog.open) return;
      // A browser lets the user close any dialog by insisting.
      if (isHeld) return dialog.showModal();
      dialog.removeEventListener("close", onClose);
      dialog.replaceChildren();
      restore();
    };
    dialog.addEventListener("close", onClose);
  }
  dialog.replaceChildren(form);
  if (!dialog.open) dialog.showModal();
  focusTarget?.focus();
}

const plainButton = (text, click) => el("button", { type: "button", on: { click } }, text);

/** Creates one step of a dialog. An error that `submit` throws is shown, and the inputs keep their values. */
function step(title, content, controls, submit) {
  const problem = el("p", { class: "problem", role: "alert" });
  const form = el("form", {}, el("h2", { id: "dialog-title" }, title), content, el("div", { class: "footer" }, problem, el("div", { class: "buttons" }, controls)));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const main = controls.at(-1);
    main.disabled = true;
    fill(problem);
    try {
      await submit();
    } catch (error) {
      fill(problem, [error.message, ...(error.problems ?? []).map((item) => item.text)].join("; "));
      // The user has closed the dialog, but must learn that the change failed.
      if (!dialog.open && main.dataset.applies) show(form);
    }
    main.disabled = false;
    if (form.isConnected && !form.contains(document.activeElement)) main.focus();
  });
  return form;
}

/** Renders a field (see skep/ui/forms.py). Returns its element, its input, and a function that reads it. */
function renderField({ name, label, kind = "text", help, placeholder, value, is_required: required, options = [] }) {
  const common = { name, "aria-label": label, placeholder, required, spellcheck: "false", autocapitalize: "off", "aria-describedby": help ? `help-${name}` : null };
  const choices = options.map((option) => [option].flat()).map(([key, text = key]) => el("option", { value: key }, text));
  let input;
  if (kind === "select") input = el("select", common, choices);
  else if (kind === "multiline") input = el("textarea", { ...common, rows: 6 });
  else input = el("input", { ...common, type: kind, step: kind === "number" && "any", autocomplete: kind === "password" ? "new-password" : "off" });
  const property = kind === "checkbox" ? "checked" : "value";
  if (value !== undefined && value !== null) input[property] = value;
  const parts = kind === "checkbox" ? [input, label] : [el("span", {}, label), input];
  const element = el("div", { class: `field ${kind}` }, el("label", {}, parts), help ? el("small", { id: `help-${name}` }, help) : null);
  return { element, input, read: () => input[property] };
}

/** Starts the dialog of an offer: {label, change, params, title, fields}. */
export function openOffer(offer) {
  const fields = (offer.fields ?? []).map((field) => ({ ...field, ...renderField(field) }));
  const readParams = () => ({ ...offer.params, ...Object.fromEntries(fields.filter(({ input }) => !input.disabled).map(({ name, read }) => [name, read()])) });
  const showRelevant = () => {
    for (const { shown_if: condition, element, input } of fields) {
      if (condition) element.hidden = input.disabled = !condition[1].includes(readParams()[condition[0]]);
    }
  };
  const cancel = plainButton("Cancel", dismiss);
  const review = el("button", { class: "main" }, fields.length ? "Review changes" : "Retry");
  const form = step(offer.title ?? offer.label, fields.map(({ element }) => element), [cancel, review], async () => {
    const params = readParams();
    const plan = await send(offer.change, params).finally(() => (review.hidden = false));
    if (form.isConnected && dialog.open) showPlan(offer, params, plan, fields.length ? showForm : null);
  });
  const showForm = () => show(form, fields.find(({ input }) => !input.disabled)?.input ?? cancel);
  form.addEventListener("change", showRelevant);
  showRelevant();
  review.hidden = !fields.length;
  showForm();
  if (!fields.length) form.requestSubmit();
}

function showPlan(offer, params, plan, goBack, hasChanged = false) {
  const title = offer.title ?? offer.label;
  const typed = plan.confirmation ? renderField({ name: "confirmation", label: `Type ${plan.confirmation} to confirm`, is_required: true }) : null;
  const cancel = plainButton("Cancel", dismiss);
  const confirm = el("button", { class: plan.is_dangerous ? "main danger" : "main", data: { applies: "true" } }, offer.label === "Cancel" ? title : offer.label);
  const content = [
    hasChanged ? el("p", { class: "problem", role: "alert" }, PLAN_CHANGED) : null,
    el("div", { class: "effects" }, plan.effects.map(planLine)),
    plan.details?.lines?.length ? renderDiff(plan.details) : null,
    plan.command ? el("div", { class: "command" }, el("small", {}, "Equivalent command (you do not need to run it)"), el("code", {}, plan.command), copyButton(plan.command)) : null,
    typed?.element,
  ];
  const form = step(title, content, [goBack && plainButton("Back", goBack), cancel, confirm], async () => {
    const response = await apply(offer.change, params, plan, typed?.read());
    if (!response.is_applied) showPlan(offer, params, response, goBack, true);
    else if (response.text || response.notes.length) showResult(title, response);
    // Another dialog may have replaced this one during the request.
    else if (form.isConnected) finish(response);
  });
  // Pressing Enter twice must not confirm something that is irreversible, or that the user has not seen.
  show(form, typed?.input ?? (plan.is_dangerous || hasChanged ? cancel : confirm));
}

export const PLAN_CHANGED = "Nothing was applied, because the plan has changed. Review the new plan.";

function finish({ goto }) {
  isHeld = false;
  dialog.close();
  if (goto) dispatchEvent(new CustomEvent("goto", { detail: goto }));
}

/** Shows a `Result` (see skep/ui/calls.py). */
function showResult(title, result) {
  const { notes, text, filename, acknowledgment, on_acknowledged: record } = result;
  const link = result.link && new URL(result.link, location.href).href;
  let isTaken = false;
  const take = () => (isTaken = true);
  const saved = acknowledgment ? renderField({ name: "saved", label: acknowledgment, kind: "checkbox", is_required: true }) : null;
  const content = [
    el("div", { class: "effects" }, notes.map(planLine)),
    link ? el("div", { class: "command" }, el("code", {}, link), copyButton(link)) : null,
    text ? [el("pre", { class: "file result", tabindex: 0 }, text), el("div", { class: "buttons" }, copyButton(text, take), filename ? downloadButton(text, filename, take) : null)] : null,
    saved?.element,
  ];
  const controls = record ? [plainButton("Later", () => finish(result)), el("button", { class: "main" }, "Confirm")] : [el("button", {}, "Close")];
  const form = step(title, content, controls, async () => {
    if (record && !isTaken) throw new Error("Download or copy it first.");
    if (record) await apply(record, {}, await send(record, {}));
    finish(result);
  });
  form.addEventListener("copy", take);
  isHeld = Boolean(text);
  show(form, form.querySelector("button"));
}

/** Shows lines in a dialog. */
export function showLines(title, lines) {
  showResult(title, { notes: lines });
}

/** Renders the lines of a diff, without confidential values until the user asks for them. */
function renderDiff({ lines, masked_lines: maskedLines }) {
  const view = maskedView((shown) => el("div", { class: "effects" }, shown.map(mask).map(planLine)));
  view.show(lines, maskedLines);
  return view.element;
}

/** Shows the differences between two revisions in a dialog. */
export function showDiff(title, diff) {
  const close = el("button", {}, "Close");
  show(step(title, diff.lines.length ? renderDiff(diff) : el("p", {}, "No differences."), [close], dismiss), close);
}

/** Renders one line of a plan, highlighting diff lines that start with "+" or "-". */
export function planLine(text) {
  const look = { "- ": "removed", "+ ": "added" }[text.slice(0, 2)];
  return el("p", { class: look ? `difference ${look}` : text.startsWith("warning: ") ? "warning-line" : null }, abbreviate(text));
}

export function copyButton(text, onCopied) {
  const control = el("button", { type: "button", class: "small" }, "Copy");
  control.addEventListener("click", async () => {
    const isCopied = await copy(text);
    fill(control, isCopied ? "Copied" : "Copy failed");
    if (isCopied) onCopied?.();
    setTimeout(() => fill(control, "Copy"), 1500);
  });
  return control;
}

function downloadButton(text, filename, onDownloaded) {
  const click = () => {
    const link = el("a", { download: filename });
    link.href = URL.createObjectURL(new Blob([text], { type: "application/octet-stream" }));
    link.click();
    URL.revokeObjectURL(link.href);
    onDownloaded();
  };
  return el("button", { type: "button", class: "small", on: { click } }, "Download");
}
