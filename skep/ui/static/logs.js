// The log viewer. It follows new lines while scrolled to the bottom, or shows the results of a search. Each
// timestamp is a link to its line.

import { query } from "./api.js";
import { Backoff } from "./backoff.js";
import { clock, el, fill, focusHeading, pluralize, setText } from "./dom.js";
import { logFilters } from "./logfilters.js";
import { connect } from "./login.js";
import { abbreviate, shorten } from "./values.js";

const MAX_LINES = 3000;
const RETRY_FIRST_MS = 1000;
const RETRY_LIMIT_MS = 30_000;
const LINK = "#line=";

/** Formats a Unix time as the time of day, with the date unless it is today. */
function formatTime(time) {
  const date = new Date(time * 1000);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clock(time) : `${date.toLocaleDateString("en", { month: "short", day: "numeric" })} ${clock(time)}`;
}

/** Creates a log viewer for {service: NAME}, {stack: NAME} or {task: ID}. Call `close` when leaving the page. */
export function logView(live, selector) {
  const lines = el("div", { class: "lines", role: "log", tabindex: 0, "aria-label": "Logs" });
  const problem = el("p", { class: "problem", role: "alert" });
  const notices = el("div", { class: "log-notices", role: "status" });
  const status = el("p", { class: "log-status", role: "status" });
  const names = el("select", { "aria-label": "Task" }, el("option", { value: "" }, "All tasks"));
  const filters = logFilters(names, () => {
    reset();
    open();
  });
  const fullScreen = el("button", { type: "button", on: { click: () => (document.fullscreenElement ? document.exitFullscreen() : element.requestFullscreen()) } }, "Full screen");
  const save = el("button", { type: "button", on: { click: download } }, "Download");
  const head = el("div", { class: "heading" }, el("h2", {}, "Logs"), el("div", { class: "buttons" }, save, fullScreen));
  const element = el("section", { class: "output", id: "output" }, head, filters.element, problem, notices, status, lines);
  let socket;
  let timer = 0;
  // Counts calls to `close`, so that a late response can be dropped.
  let generation = 0;
  let frame = 0;
  let isShowingResults = false;
  const backoff = new Backoff(RETRY_FIRST_MS, RETRY_LIMIT_MS);

  const matchesFilter = (line) => !names.value || line.task === names.value;
  names.addEventListener("change", () => {
    for (const line of lines.children) line.hidden = !matchesFilter(line);
  });
  lines.addEventListener("keydown", moveFocus);
  lines.addEventListener("click", (event) => {
    const link = event.target.closest("a");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    if (isShowingResults) {
      history.pushState(null, "", link.hash);
      reset();
      lines.focus();
      openAt(link.hash.slice(LINK.length));
      return;
    }
    history.replaceState(history.state, "", link.hash);
    mark(link.parentElement);
  });

  /** Downloads the visible lines. */
  function download() {
    const shown = [...lines.children].filter((line) => !line.hidden);
    const text = shown.map((line) => `${new Date(line.time * 1000).toISOString()} ${line.task} ${line.lastChild.textContent}\n`);
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob(text, { type: "text/plain" }));
    link.download = `${Object.values(selector)[0]}.log`;
    link.click();
    URL.revokeObjectURL(link.href);
  }

  function mark(line) {
    lines.querySelector("[aria-current]")?.removeAttribute("aria-current");
    line.setAttribute("aria-current", "true");
  }

  /** Moves the focus between lines with the arrow keys. */
  function moveFocus(event) {
    const direction = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
    if (!direction) return;
    event.preventDefault();
    const focused = document.activeElement.closest(".lines > div");
    let next = focused ? focused[direction] : (lines.querySelector("[aria-current]") ?? lines.lastElementChild);
    while (next?.hidden) next = next[direction];
    next?.firstElementChild.focus();
  }

  /** Inserts a line in timestamp order, because lines arrive grouped by task. */
  function insert(row) {
    let after = lines.lastChild;
    while (after && after.time > row.time) after = after.previousSibling;
    if (after) after.after(row);
    else lines.prepend(row);
  }

  /** Adds a batch of lines from one task and returns their elements. */
  function add(batch) {
    if (batch.name && ![...names.options].some((option) => option.value === batch.name)) names.append(el("option", {}, batch.name));
    const color = live.named("service", batch.service)?.colour ?? 0;
    return (batch.lines ?? []).map((line) => {
      const row = el(
        "div",
        { class: line.is_stderr ? "stderr" : null, title: line.is_stderr ? "stderr" : null, data: { colour: color } },
        el("a", { href: `${LINK}${batch.task}-${line.mark}`, tabindex: -1, title: "Link to this line" }, el("time", {}, formatTime(line.time))),
        el("b", { title: batch.node }, shorten(batch.name ?? ""), batch.revision ? el("small", {}, ` rev ${batch.revision}`) : null),
        el("span", {}, line.text ?? ""),
      );
      Object.assign(row, { time: line.time, task: batch.name ?? "" });
      row.hidden = !matchesFilter(row);
      insert(row);
      return row;
    });
  }

  function receive(batch) {
    setText(problem, batch.problem ?? "");
    if (batch.notices) fill(notices, batch.notices.map((text) => el("p", { class: "warning-line" }, abbreviate(text))));
    keepAtEnd();
    add(batch);
    while (lines.childElementCount > MAX_LINES) lines.firstChild.remove();
  }

  /** Follows new lines if the view is at the end. Measuring lays out all lines, so this is done once per frame. */
  function keepAtEnd() {
    if (frame || isShowingResults) return;
    const isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 40;
    frame = requestAnimationFrame(() => {
      frame = 0;
      if (isAtEnd && !isShowingResults) lines.scrollTop = lines.scrollHeight;
    });
  }

  /** Shows a linked line with its surrounding lines. */
  async function openAt(line) {
    const requestedIn = generation;
    const context = await query("lines", { ...selector, line }).catch((error) => ({ problem: error.message }));
    if (requestedIn !== generation) return;
    if (context.problem) {
      setText(problem, context.problem);
      return;
    }
    const linked = context.lines.flatMap(add)[context.place ?? -1];
    const back = el("button", { type: "button", class: "small", on: { click: () => filters.element.requestSubmit() } }, filters.isLive() ? "Show live logs" : "Back to results");
    fill(status, "Showing unfiltered lines around the linked line. ", back);
    if (!linked) setText(problem, "This line is no longer retained. Showing other lines from around that time.");
    else {
      mark(linked);
      linked.scrollIntoView({ block: "center" });
    }
  }

  function open() {
    const params = filters.params();
    socket = connect(`/output?${new URLSearchParams({ ...selector, ...params })}`);
    if (params.follow) follow();
    else search();
  }

  function follow() {
    let isFirstBatch = true;
    socket.onmessage = (message) => {
      const batch = JSON.parse(message.data);
      if (batch.lines?.length) {
        // After a reconnect, the server sends all lines again.
        if (isFirstBatch) fill(lines);
        isFirstBatch = false;
        backoff.reset();
      }
      receive(batch);
    };
    socket.onclose = () => {
      timer = setTimeout(() => {
        fill(notices);
        open();
      }, backoff.next());
    };
  }

  function search() {
    isShowingResults = true;
    setText(status, "Searching…");
    socket.onmessage = (message) => {
      const batch = JSON.parse(message.data);
      receive(batch);
      if (!batch.end && !batch.problem) return;
      close();
      fill(status, batch.end ? describeEnd(batch.end) : null);
    };
    socket.onclose = () => {
      fill(status);
      setText(problem, "The connection was lost, so these results are incomplete. Search again.");
    };
  }

  function describeEnd({ is_truncated: isTruncated, next_ms: nextMs }) {
    const count = pluralize(lines.childElementCount, "line");
    if (!isTruncated) return lines.childElementCount ? `Found ${count}.` : "No matching lines.";
    const next = el("button", { type: "button", class: "small", on: { click: () => filters.continueFrom(nextMs) } }, "Show later lines");
    return [`Showing only the first ${count}. Narrow the search to see others. `, nextMs ? next : null];
  }

  function reset() {
    close();
    isShowingResults = false;
    for (const part of [lines, problem, notices, status]) fill(part);
  }

  /** Closes the stream, which cancels a search on the nodes. */
  function close() {
    generation += 1;
    clearTimeout(timer);
    if (!socket) return;
    socket.onclose = null;
    socket.close();
  }

  if (location.hash.startsWith(LINK)) openAt(location.hash.slice(LINK.length));
  else open();
  // The caller has not attached the element yet.
  if (location.hash === "#output") {
    requestAnimationFrame(() => {
      focusHeading(element);
      element.scrollIntoView();
    });
  }
  return { element, close };
}
