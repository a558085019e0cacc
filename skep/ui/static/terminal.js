// A terminal in a task, by xterm.js.

import { copyButton } from "./ask.js";
import { el, fill, say } from "./dom.js";
import { linkTo } from "./lists.js";
import { connect } from "./login.js";

const SHELL = "sh";

/**
 * xterm.js writes style sheets and style attributes as text, which the page's Content-Security-Policy
 * forbids, since text may come from others. The same through the objects is allowed.
 */
function allowItsStyles() {
  const sheets = new WeakMap();
  Object.defineProperty(HTMLStyleElement.prototype, "textContent", {
    configurable: true,
    set(text) {
      if (!sheets.has(this)) {
        sheets.set(this, new CSSStyleSheet());
        document.adoptedStyleSheets.push(sheets.get(this));
      }
      sheets.get(this).replaceSync(text);
    },
  });
  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}

let library;
async function load() {
  if (!library) {
    allowItsStyles();
    document.head.append(el("link", { rel: "stylesheet", href: "/library/xterm.css" }));
    library = await import("/library/xterm.js");
  }
  return library;
}

export function terminal(main, live, ref) {
  const screen = el("div", { class: "screen" });
  const input = el("input", { value: SHELL, "aria-label": "Command", spellcheck: "false", autocapitalize: "off" });
  const state = el("span", { class: "summary", role: "status" });
  const command = el("div", { class: "command" });
  const again = (event) => {
    event.preventDefault();
    run();
  };
  const task = live.named("task", ref);
  const service = task && live.all("service").get(task.service)?.name;
  fill(
    main,
    el("nav", { "aria-label": "Path" }, linkTo("service", service)),
    el("section", { class: "headline" }, el("h1", {}, task?.name ?? ref), el("form", { class: "buttons", on: { submit: again } }, input, el("button", {}, "Run"), state)),
    screen,
    command,
  );
  let close = () => {};
  let turn = 0;

  function end() {
    turn += 1;
    close();
    close = () => {};
  }

  async function run() {
    end();
    const ours = turn;
    const program = input.value.trim() || SHELL;
    const line = `skep exec -it${live.me.at} ${task?.name ?? ref} ${program}`;
    fill(command, el("code", {}, line), copyButton(line));
    say(state, "Starts …");
    try {
      const found = await load();
      // Meanwhile, the user may have left, or run another program.
      if (ours === turn) close = open(found, screen, { ref, command: program }, (text) => say(state, text));
    } catch {
      const why = await fetch("/library/xterm.js");
      say(state, why.ok ? "xterm.js can't be loaded" : (await why.json()).problem);
    }
  }

  run();
  const update = () => {};
  update.close = end;
  return update;
}

/** Runs a program on a new terminal; returns what ends both. */
function open({ Terminal, FitAddon, WebLinksAddon }, screen, query, tell) {
  const style = getComputedStyle(screen);
  const shown = new Terminal({
    fontFamily: style.fontFamily,
    fontSize: 14,
    cursorBlink: true,
    scrollback: 5000,
    theme: { background: style.backgroundColor, foreground: style.color },
  });
  const fit = new FitAddon();
  shown.loadAddon(fit);
  shown.loadAddon(new WebLinksAddon());
  fill(screen);
  shown.open(screen);
  fit.fit();
  shown.focus();
  const socket = connect(`/exec?${new URLSearchParams({ ...query, rows: shown.rows, columns: shown.cols })}`);
  socket.binaryType = "arraybuffer";
  const encoder = new TextEncoder();
  const send = (data) => socket.readyState === WebSocket.OPEN && socket.send(data);
  let end;
  socket.onopen = () => tell("");
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") end = JSON.parse(data);
    else shown.write(new Uint8Array(data));
  };
  socket.onclose = () => {
    shown.options.disableStdin = true;
    shown.options.cursorBlink = false;
    if (end?.problem) tell(end.problem);
    else tell(end ? `Ended with exit code ${end.exit_code}` : "The connection is lost, and with it the program");
  };
  shown.onData((text) => send(encoder.encode(text)));
  shown.onBinary((text) => send(Uint8Array.from(text, (each) => each.charCodeAt(0))));
  shown.onResize(({ rows, cols }) => send(JSON.stringify({ rows, columns: cols })));
  const watcher = new ResizeObserver(() => fit.fit());
  watcher.observe(screen);
  return () => {
    watcher.disconnect();
    socket.onclose = null;
    socket.close();
    shown.dispose();
  };
}
