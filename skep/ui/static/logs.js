// The log viewer. It follows new lines while scrolled to the bottom. Each timestamp is a link to its line.

import { query } from "./api.js";
import { Backoff } from "./backoff.js";
import { clock, el, fill, setText } from "./dom.js";
import { connect } from "./login.js";

const MAX_LINES = 3000;
const RETRY_FIRST_MS = 1000;
const RETRY_LIMIT_MS = 30_000;
const RANGES = { "Latest": "", "5 minutes": 300, "1 hour": 3600, "1 day": 86400 };
const LINK = "#line=";

/** Creates a log viewer for {service: NAME}, {stack: NAME} or {task: ID}. Call `close` when leaving the page. */
export function logView(live, selector) {
  const lines = el("div", { class: "lines", role: "log", tabindex: 0, "aria-label": "Logs" });
  const problem = el("p", { class: "problem", role: "status" });
  const filter = el("input", { type: "search", placeholder: "Filter…", "aria-label": "Filter log lines" });
  const names = el("select", { "aria-label": "Task" }, el("option", { value: "" }, "All tasks"));
  const span = el("select", { "aria-label": "Since" }, Object.entries(RANGES).map(([text, value]) => el("option", { value }, text)));
  const fullScreen = el("button", { type: "button", on: { click: () => (document.fullscreenElement ? document.exitFullscreen() : element.requestFullscreen()) } }, "Full screen");
  const save = el("button", { type: "button", on: { click: download } }, "Download");
  const head = el("div", { class: "heading" }, el("h2", {}, "Logs"), el("div", { class: "buttons" }, names, span, filter, save, fullScreen));
  const element = el("section", { class: "output", id: "output" }, head, problem, lines);
  let socket;
  let timer = 0;
  const backoff = new Backoff(RETRY_FIRST_MS, RETRY_LIMIT_MS);

  const matchesFilter = (line) => line.textContent.toLowerCase().includes(filter.value.toLowerCase()) && (!names.value || line.task === names.value);
  const applyFilter = () => {
    for (const line of lines.children) line.hidden = !matchesFilter(line);
  };
  filter.addEventListener("input", applyFilter);
  names.addEventListener("change", applyFilter);
  span.addEventListener("change", () => {
    close();
    fill(lines);
    open();
  });
  lines.addEventListener("keydown", moveFocus);
  lines.addEventListener("click", (event) => {
    const link = event.target.closest("a");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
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
    const service = live.all("task").get(batch.task)?.service ?? live.named("service", selector.service)?.id;
    const color = live.all("service").get(service)?.colour ?? 0;
    return (batch.lines ?? []).map((line) => {
      const row = el(
        "div",
        { class: line.is_error ? "error" : null, data: { colour: color } },
        el("a", { href: `${LINK}${batch.task}-${line.mark}`, tabindex: -1, title: "Link to this line" }, el("time", {}, clock(line.time))),
        el("b", { title: batch.node }, batch.name ?? ""),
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
    const isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 40;
    add(batch);
    while (lines.childElementCount > MAX_LINES) lines.firstChild.remove();
    if (isAtEnd) lines.scrollTop = lines.scrollHeight;
  }

  /** Shows a linked line with its surrounding lines. */
  async function openAt(line) {
    const contextOption = el("option", { value: "" }, "Linked line");
    span.prepend(contextOption);
    contextOption.selected = true;
    span.addEventListener("change", () => contextOption.remove(), { once: true });
    try {
      const context = await query("lines", { ...selector, line });
      const rows = context.lines.flatMap(add);
      const linked = rows[context.place ?? -1];
      if (!linked) setText(problem, "This line is no longer retained. Showing other lines from around that time.");
      else {
        mark(linked);
        linked.scrollIntoView({ block: "center" });
      }
    } catch (error) {
      setText(problem, error.message);
    }
  }

  function open() {
    socket = connect(`/output?${new URLSearchParams({ ...selector, since: span.value })}`);
    let isFirstBatch = true;
    socket.onmessage = (message) => {
      const batch = JSON.parse(message.data);
      if (batch.lines) {
        // After a reconnect, the server sends all lines again.
        if (isFirstBatch) fill(lines);
        isFirstBatch = false;
        backoff.reset();
      }
      receive(batch);
    };
    socket.onclose = () => {
      timer = setTimeout(open, backoff.next());
    };
  }

  function close() {
    clearTimeout(timer);
    if (!socket) return;
    socket.onclose = null;
    socket.close();
  }

  if (location.hash.startsWith(LINK)) openAt(location.hash.slice(LINK.length));
  else open();
  return { element, close };
}
