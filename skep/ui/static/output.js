// What tasks write, line by line. It follows new lines while the end is in sight. The time of each line is
// a link to it.

import { ask } from "./ask.js";
import { Backoff } from "./backoff.js";
import { clock, el, fill, say } from "./dom.js";
import { connect } from "./login.js";

const LINES_KEPT = 3000;
const RETRY_FIRST_MS = 1000;
const RETRY_LIMIT_MS = 30_000;
const SPANS = { "Last lines": "", "5 minutes": 300, "1 hour": 3600, "1 day": 86400 };
const LINK = "#line=";

/** The output of {service: NAME}, {stack: NAME} or {task: ID}. Call `close` when the view is left. */
export function output(live, query) {
  const lines = el("div", { class: "lines", role: "log", tabindex: 0, "aria-label": "Output" });
  const problem = el("p", { class: "problem", role: "status" });
  const filter = el("input", { type: "search", placeholder: "Only lines with …", "aria-label": "Only lines with this text" });
  const names = el("select", { "aria-label": "Task" }, el("option", { value: "" }, "All tasks"));
  const span = el("select", { "aria-label": "Since" }, Object.entries(SPANS).map(([text, value]) => el("option", { value }, text)));
  const large = el("button", { type: "button", on: { click: () => (document.fullscreenElement ? document.exitFullscreen() : element.requestFullscreen()) } }, "Full screen");
  const save = el("button", { type: "button", on: { click: download } }, "Download");
  const head = el("div", { class: "heading" }, el("h2", {}, "Output"), el("div", { class: "buttons" }, names, span, filter, save, large));
  const element = el("section", { class: "output", id: "output" }, head, problem, lines);
  let socket;
  let timer = 0;
  const backoff = new Backoff(RETRY_FIRST_MS, RETRY_LIMIT_MS);

  const isWanted = (line) => line.textContent.toLowerCase().includes(filter.value.toLowerCase()) && (!names.value || line.task === names.value);
  const choose = () => {
    for (const line of lines.children) line.hidden = !isWanted(line);
  };
  filter.addEventListener("input", choose);
  names.addEventListener("change", choose);
  span.addEventListener("change", () => {
    close();
    fill(lines);
    open();
  });
  lines.addEventListener("keydown", walk);
  lines.addEventListener("click", (event) => {
    const link = event.target.closest("a");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    history.replaceState(history.state, "", link.hash);
    mark(link.parentElement);
  });

  /** Saves the lines that are shown. */
  function download() {
    const shown = [...lines.children].filter((line) => !line.hidden);
    const text = shown.map((line) => `${new Date(line.time * 1000).toISOString()} ${line.task} ${line.lastChild.textContent}\n`);
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob(text, { type: "text/plain" }));
    link.download = `${Object.values(query)[0]}.log`;
    link.click();
    URL.revokeObjectURL(link.href);
  }

  function mark(line) {
    lines.querySelector("[aria-current]")?.removeAttribute("aria-current");
    line.setAttribute("aria-current", "true");
  }

  /** Arrows lead from line to line. */
  function walk(event) {
    const way = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
    if (!way) return;
    event.preventDefault();
    const at = document.activeElement.closest(".lines > div");
    let next = at ? at[way] : (lines.querySelector("[aria-current]") ?? lines.lastElementChild);
    while (next?.hidden) next = next[way];
    next?.firstElementChild.focus();
  }

  /** Lines come task by task, and are shown by their times. */
  function insert(made) {
    let after = lines.lastChild;
    while (after && after.time > made.time) after = after.previousSibling;
    if (after) after.after(made);
    else lines.prepend(made);
  }

  /** Shows lines of one task, and returns their elements. */
  function add(some) {
    if (some.name && ![...names.options].some((each) => each.value === some.name)) names.append(el("option", {}, some.name));
    const service = live.all("task").get(some.task)?.service ?? live.named("service", query.service)?.id;
    const colour = live.all("service").get(service)?.colour ?? 0;
    return (some.lines ?? []).map((line) => {
      const made = el(
        "div",
        { class: line.is_error ? "error" : null, data: { colour } },
        el("a", { href: `${LINK}${some.task}-${line.mark}`, tabindex: -1, title: "A link to this line" }, el("time", {}, clock(line.time))),
        el("b", { title: some.node }, some.name ?? ""),
        el("span", {}, line.text ?? ""),
      );
      Object.assign(made, { time: line.time, task: some.name ?? "" });
      made.hidden = !isWanted(made);
      insert(made);
      return made;
    });
  }

  function take(some) {
    say(problem, some.problem ?? "");
    const isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 40;
    add(some);
    while (lines.childElementCount > LINES_KEPT) lines.firstChild.remove();
    if (isAtEnd) lines.scrollTop = lines.scrollHeight;
  }

  /** Shows the line that a link leads to, with those around it. */
  async function openAt(line) {
    const present = el("option", { value: "" }, "Around a line");
    span.prepend(present);
    present.selected = true;
    span.addEventListener("change", () => present.remove(), { once: true });
    try {
      const found = await ask("lines", { ...query, line });
      const made = found.lines.flatMap(add);
      const linked = made[found.place ?? -1];
      if (!linked) say(problem, "This line isn't kept any more. Others of that time are below.");
      else {
        mark(linked);
        linked.scrollIntoView({ block: "center" });
      }
    } catch (error) {
      say(problem, error.message);
    }
  }

  function open() {
    socket = connect(`/output?${new URLSearchParams({ ...query, since: span.value })}`);
    let isRepeated = true;
    socket.onmessage = (message) => {
      const some = JSON.parse(message.data);
      if (some.lines) {
        // After a break, everything comes once more.
        if (isRepeated) fill(lines);
        isRepeated = false;
        backoff.reset();
      }
      take(some);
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
