// The parts that pages share: polling, sections, tables and their cells.

import { createLoader, query } from "./api.js";
import { age, el, fill, focusHeading, keepOpen, table } from "./dom.js";
import { buttons } from "./forms.js";
import { abbreviate } from "./values.js";

const POLL_INTERVAL_MS = 5000;

/** Renders a Unix time as "5 min ago". */
export const ago = (time) => (time ? el("span", { title: new Date(time * 1000).toLocaleString() }, `${age(time)} ago`) : "never");

/** Renders a status. `look` is "good", "busy", "warning", "bad" or "". */
export const status = ([look, text]) => el("span", { data: { look } }, el("span", { class: "words" }, abbreviate(text)));

/** Renders the status of a live stack or service in a few words. The diagnosis has the reason. */
export function badge(doc) {
  return doc?.words ? el("span", { class: "badge", title: doc.words }, status([doc.look, doc.words.split(/[:;] /)[0]])) : "";
}

/** Returns a link to an object's detail page. */
export function linkTo(kind, name, text = name) {
  return name ? el("a", { href: `/${kind}/${encodeURIComponent(name)}` }, text) : "";
}

export function linksTo(kind, names) {
  return (names ?? []).flatMap((name, index) => [index ? ", " : "", linkTo(kind, name)]);
}

/** Creates a table from rows of cells. The first cell of each row is its header. Identifiers are shortened. */
export function dataTable(heads, rows) {
  const shorten = (cell) => (cell && typeof cell === "string" ? abbreviate(cell) : cell);
  const row = (values) => el("tr", {}, values.map(shorten).map((cell, index) => (index ? el("td", {}, cell) : el("th", { scope: "row" }, cell))));
  return table(heads, el("tbody", {}, rows.map(row)));
}

/** Creates a section with a table, or with `emptyText` if it has no rows. `offers` go beside the heading. */
export function section(title, heads, rows, emptyText, offers = []) {
  return el(
    "section",
    {},
    title ? el("div", { class: "heading" }, el("h2", {}, title), buttons(offers)) : null,
    rows.length ? dataTable(heads, rows) : el("p", { class: "summary" }, emptyText),
  );
}

/**
 * Keeps `container` filled with `render(data)` for the data of a read, which is repeated periodically and after
 * each change. Returns {refresh, close}. The focus and open <details> elements are preserved, and nothing is
 * replaced while the user is typing or has selected text in the container.
 */
export function poll(container, endpoint, params, render, intervalMs = POLL_INTERVAL_MS) {
  let [lastData, lastKey] = [null, ""];

  function show(data, problem = "") {
    loader.refresh(problem ? POLL_INTERVAL_MS : intervalMs);
    lastData = data;
    const selection = getSelection();
    const isTyping = container.contains(document.activeElement) && document.activeElement.matches("input, textarea, select");
    if (isTyping || (!selection.isCollapsed && container.contains(selection.anchorNode))) return;
    const content = el("div", {}, problem ? el("p", { class: "problem", role: "alert" }, problem) : null, data ? render(data) : null);
    // The text has ages, which change even if the data does not.
    const key = JSON.stringify(data) + content.textContent;
    if (key === lastKey) return;
    lastKey = key;
    keepOpen(container, content);
    fill(container, [...content.childNodes]);
  }

  const loader = createLoader(() => query(endpoint, params), show, (error) => show(error.status === 404 ? null : lastData, error.message));
  return loader;
}

/**
 * Returns a view with a title, the `offers` and `warnings` of a read's data, and `render(data, live, ...segments)`.
 * `params` receives the remaining path segments and returns the parameters of the read.
 */
export function polledPage(title, endpoint, render, { intervalMs, params = () => ({}) } = {}) {
  return (main, live, ...segments) => {
    const body = el("div", { class: "page polled" }, "…");
    fill(main, el("h1", {}, title), body);
    const renderAll = (data) => [buttons(data.offers), (data.warnings ?? []).map(warning), render(data, live, ...segments)];
    return Object.assign(() => {}, { close: poll(body, endpoint, params(...segments), renderAll, intervalMs).close });
  };
}

/** Returns a view that shows `view` if the user may use this page, and otherwise the reason why not. */
export function restricted(page, title, view) {
  return (main, live, ref) => {
    let [inner, isClosed] = [null, false];
    fill(main, el("h1", {}, title));
    query("access", { page, ref: ref ?? "" })
      .catch((error) => ({ problem: error.message }))
      .then(({ problem }) => {
        if (isClosed) return;
        if (problem) return main.append(el("p", { class: "problem", role: "alert" }, problem));
        const hadFocus = main.contains(document.activeElement);
        main.replaceChildren();
        inner = view(main, live, ref);
        if (hadFocus) focusHeading(main);
      });
    const close = () => {
      isClosed = true;
      inner?.close?.();
    };
    return Object.assign((changes) => inner?.(changes), { close });
  };
}

/** Renders a warning, which is a string, or {text, offers, service} if it has a remedy or a service to inspect. */
export function warning(item) {
  return el("div", { class: "finding message" }, el("p", {}, abbreviate(item.text ?? item), item.service ? ["; see ", linkTo("service", item.service)] : null), buttons(item.offers));
}

/** Shows the offers that a read returns. Returns {element, refresh, close}. */
export function offerBar(endpoint, params) {
  const element = el("div", { class: "offers" });
  return { element, ...poll(element, endpoint, params, buttons, Infinity) };
}

/** Renders when a job runs next, given a Unix time or the reason why there is none. */
export function nextRun(next) {
  if (typeof next === "string") return next;
  const date = new Date(next * 1000).toLocaleString("en", { dateStyle: "medium", timeStyle: "short", hourCycle: "h23" });
  return `${date} (in ${age(Date.now() / 1000, next)})`;
}
