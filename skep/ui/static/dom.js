// DOM and formatting helpers. To prevent HTML injection, all untrusted text goes through `el`, which only
// creates text nodes.

/**
 * Creates an element. In `attributes`, `on` holds event listeners and `data` holds data attributes; null,
 * undefined and false values are skipped. Children can be elements, strings, or nested arrays of either.
 */
export function el(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on") {
      for (const [type, listener] of Object.entries(value)) element.addEventListener(type, listener);
    } else if (name === "data") {
      Object.assign(element.dataset, value);
    } else if (name === "href") {
      element.setAttribute("href", safeUrl(String(value)));
    } else {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/**
 * Returns the URL if it is a local path, a fragment or http(s), and "#" otherwise, so that it cannot run a
 * script.
 */
function safeUrl(url) {
  return /^(\/(?![/\\])|#|https?:\/\/)/.test(url) ? url : "#";
}

/** Sets an element's text only if it differs, which preserves the selection and avoids a reflow. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Replaces all children and preserves focus, even if the focused element is recreated. */
export function fill(element, ...children) {
  const restore = element.contains(document.activeElement) ? saveFocus(element) : null;
  element.replaceChildren(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  restore?.();
}

/** Like `fill`, but leaves an unchanged element alone, and keeps its <details> elements open. */
export function refill(element, ...children) {
  const content = el("div", {}, children);
  keepOpen(element, content);
  if (content.innerHTML !== element.innerHTML) fill(element, [...content.childNodes]);
}

/** Opens the <details> elements in `replacement` that are open in `element`. */
export function keepOpen(element, replacement) {
  // A summary may contain a count.
  const key = (summary) => summary.textContent.replaceAll(/\b\d+\b/g, "");
  const opened = [...element.querySelectorAll("details[open] > summary")].map(key);
  for (const summary of replacement.querySelectorAll("details > summary")) summary.parentNode.open ||= opened.includes(key(summary));
}

const FOCUSABLE = "a[href], button, input, select, textarea, summary, [tabindex]";

/** Returns a key that identifies the focused element across renders, based on its text and its row. */
export function focusKey(element = document.activeElement) {
  if (element === document.body) return "";
  const row = element.closest("tr, li, .finding");
  return [element.tagName, element.ariaLabel ?? element.textContent, element.getAttribute("href"), row?.firstElementChild.textContent].join("\n");
}

/** Focuses the element with this key, or the section's heading if there is none. */
export function restoreFocus(key, container = document.getElementById("main")) {
  const target = [...container.querySelectorAll(FOCUSABLE)].find((element) => focusKey(element) === key);
  if (target) target.focus({ preventScroll: true });
  else focusHeading(container);
}

export function focusHeading(container) {
  const heading = container.closest("section, main")?.querySelector("h1, h2") ?? document.querySelector("main h1");
  if (!heading) return;
  heading.tabIndex = -1;
  heading.focus({ preventScroll: true });
}

/** Saves the focus and returns a function that restores it if it has been lost. */
export function saveFocus(container) {
  const focused = document.activeElement;
  const key = focusKey(focused);
  return () => {
    if (document.activeElement !== document.body) return;
    if (focused.isConnected) focused.focus({ preventScroll: true });
    if (document.activeElement === document.body) restoreFocus(key, container);
  };
}

/** Creates a table with column headers. On small screens, CSS turns each row into a card with labeled cells. */
export function table(headers, body) {
  const row = el("tr", {}, headers.map((header) => (header ? el("th", { scope: "col" }, header) : el("td"))));
  const element = el("table", { class: "list" }, el("thead", {}, row), body);
  headers.forEach((header, index) => header && element.style.setProperty(`--head-${index + 1}`, JSON.stringify(header)));
  return el("div", { class: "scroll" }, element);
}

/** Compares names in natural order, so that "w2" sorts before "w10". */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Formats a count with its noun: "1 task", "3 tasks", "2 registries". */
export function pluralize(number, noun) {
  const plural = noun.endsWith("ry") ? `${noun.slice(0, -1)}ies` : `${noun}s`;
  return `${number.toLocaleString("en")} ${number === 1 ? noun : plural}`;
}

/** Formats the time elapsed since a Unix time: "12 s", "5 min", "3 h", "4 days". */
export function age(time, now = Date.now() / 1000) {
  const seconds = Math.max(0, now - time);
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** Formats a Unix time as the local time of day. */
export function clock(time) {
  return new Date(time * 1000).toLocaleTimeString("en-GB");
}

/** Formats a size in bytes: "1.5 GiB". */
export function size(bytes) {
  let amount = bytes;
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (amount < 1024) return `${amount < 10 && unit !== "B" ? amount.toFixed(1) : Math.round(amount)} ${unit}`;
    amount /= 1024;
  }
  return `${amount.toFixed(1)} TiB`;
}
