// Values that are not shown as they are: long identifiers, confidential values, and usage with its capacity.

import { el, fill, size } from "./dom.js";

// Image digests, Git commits, and the IDs of objects.
const IDENTIFIER = /(\bsha256:[0-9a-f]{64}\b|\b[0-9a-f]{40,64}\b|\b(?=[a-z]*\d)[a-z0-9]{25}\b)/;
const SHORT_LENGTH = 12;
const COPIED_MS = 1500;
// See skep/domain/confidential.py.
export const PLACEHOLDER = "[skep:redacted]";
const MASK = "••••••••";
// Usage above these fractions of the capacity is highlighted.
const [HIGH, CRITICAL] = [0.8, 0.95];

/** Copies text to the clipboard, and returns whether that succeeded. */
export async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    return false;
  }
}

/** Renders a short form of a value. A click copies the whole value. */
export function copyable(value, short = value) {
  const button = el("button", { type: "button", class: "copy", title: `Copy ${value}` }, short);
  button.addEventListener("click", async () => {
    button.dataset.result = (await copy(value)) ? "Copied" : "Copy failed";
    setTimeout(() => delete button.dataset.result, COPIED_MS);
  });
  return button;
}

const shortForm = (identifier) => identifier.replace("sha256:", "").slice(0, SHORT_LENGTH);

/** Renders a text with short, copyable forms of its identifiers. */
export const abbreviate = (text) => text.split(IDENTIFIER).map((part, index) => (index % 2 ? copyable(part, shortForm(part)) : part));

/** Returns a text with short forms of its identifiers, for a link, which cannot contain a button. */
export const shorten = (text) => text.replaceAll(new RegExp(IDENTIFIER, "g"), shortForm);

/** Renders an image reference without its registry and path, and with a short digest. */
export function imageName(reference = "") {
  const [name, digest] = reference.split("@");
  const short = name.split("/").at(-1) + (digest ? `@${shortForm(digest)}` : "");
  return reference ? copyable(reference, short) : "";
}

/** Replaces the server's placeholders for confidential values. */
export const mask = (text) => text.replaceAll(`'${PLACEHOLDER}'`, MASK).replaceAll(PLACEHOLDER, MASK);

/**
 * Creates a view that shows `render(value)` without confidential values until the user asks for them. Returns
 * {element, show}, where `show` takes the whole value and the masked one.
 */
export function maskedView(render) {
  const content = el("div");
  const toggle = el("button", { type: "button", class: "small", "aria-pressed": "false" }, "Show confidential values");
  let [values, lastKey] = [[], ""];

  function show(whole, masked) {
    values = [whole, masked];
    toggle.hidden = String(whole) === String(masked);
    const value = toggle.ariaPressed === "true" ? whole : masked;
    // Rendering the same text again would lose its scroll position and selection.
    if (String(value) !== lastKey) fill(content, render(value));
    lastKey = String(value);
  }

  toggle.addEventListener("click", () => {
    toggle.ariaPressed = String(toggle.ariaPressed !== "true");
    show(...values);
  });
  return { element: el("div", { class: "masked" }, toggle, content), show };
}

/** Creates a `maskedView` of a file. */
export const maskedFile = (label) => maskedView((text) => el("pre", { class: "file", tabindex: 0, "aria-label": label }, mask(text)));

/** Renders a node's CPU, memory and disk usage against its capacity. `usage` is undefined if it is unknown. */
export function usageMeters(node, usage) {
  if (!usage || node?.state === "down") return [];
  return [
    meter("CPU", usage.cpu ?? 0, node.cpus, (cores) => String(Math.round(cores * 10) / 10)),
    meter("Memory", usage.memory ?? 0, node.memory_bytes, size),
    meter("Disk", usage.disk_used ?? 0, node.disk_bytes, size),
  ];
}

function meter(name, used, capacity, format) {
  const text = capacity ? `${format(used)} of ${format(capacity)}` : format(used);
  const bar = capacity ? el("meter", { value: used / capacity, low: HIGH, high: CRITICAL, optimum: 0, "aria-label": name }) : null;
  return el("span", { class: "usage" }, el("small", {}, name), el("small", {}, text), bar);
}
