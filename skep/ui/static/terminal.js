// An interactive terminal in a task, using xterm.js.

import { copyButton } from "./forms.js";
import { el, fill, setText } from "./dom.js";
import { linkTo } from "./page.js";
import { connect } from "./login.js";

const SHELL = "sh";

/**
 * xterm.js sets style sheets and style attributes as text, which the Content Security Policy forbids. Redirect
 * those writes to the CSSOM, which it allows.
 */
function patchStyleApis() {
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
    patchStyleApis();
    document.head.append(el("link", { rel: "stylesheet", href: "/page/xterm.css" }));
    const modules = await Promise.all(["xterm", "addon-fit", "addon-web-links"].map((name) => import(`/page/${name}.mjs`)));
    library = Object.assign({}, ...modules);
  }
  return library;
}

export function terminal(main, live, ref) {
  const screen = el("div", { class: "screen" });
  const input = el("input", { value: SHELL, "aria-label": "Command", spellcheck: "false", autocapitalize: "off" });
  const state = el("span", { class: "summary", role: "status" });
  const command = el("div", { class: "command" });
  const onSubmit = (event) => {
    event.preventDefault();
    run();
  };
  const task = live.named("task", ref);
  const service = task && live.all("service").get(task.service)?.name;
  fill(
    main,
    el("nav", { "aria-label": "Breadcrumb" }, linkTo("service", service)),
    el("section", { class: "headline" }, el("h1", {}, task?.name ?? ref), el("form", { class: "buttons", on: { submit: onSubmit } }, input, el("button", {}, "Run"), state)),
    screen,
    command,
  );
  let close = () => {};
  let generation = 0;

  function end() {
    generation += 1;
    close();
    close = () => {};
  }

  async function run() {
    end();
    const runId = generation;
    const commandLine = input.value.trim() || SHELL;
    const line = `skep exec -it${live.me.at} service/${task?.name ?? ref} ${commandLine}`;
    fill(command, el("code", {}, line), copyButton(line));
    setText(state, "Starting…");
    try {
      const xterm = await load();
      // The user may have left or started another command while the library was loading.
      if (runId === generation) close = open(xterm, screen, { ref, command: commandLine }, (text) => setText(state, text));
    } catch {
      setText(state, "Failed to load xterm.js");
    }
  }

  run();
  const update = () => {};
  update.close = end;
  return update;
}

/** Runs a command in a new terminal and returns a function that closes both. */
function open({ Terminal, FitAddon, WebLinksAddon }, screen, params, setStatus) {
  const style = getComputedStyle(screen);
  const term = new Terminal({
    fontFamily: style.fontFamily,
    fontSize: 14,
    cursorBlink: true,
    scrollback: 5000,
    theme: { background: style.backgroundColor, foreground: style.color },
  });
  const fit = new FitAddon();
  term.loadAddon(fit);
  term.loadAddon(new WebLinksAddon());
  fill(screen);
  term.open(screen);
  fit.fit();
  term.focus();
  const socket = connect(`/exec?${new URLSearchParams({ ...params, rows: term.rows, columns: term.cols })}`);
  socket.binaryType = "arraybuffer";
  const encoder = new TextEncoder();
  const send = (data) => socket.readyState === WebSocket.OPEN && socket.send(data);
  let exit;
  socket.onopen = () => setStatus("");
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") exit = JSON.parse(data);
    else term.write(new Uint8Array(data));
  };
  socket.onclose = () => {
    term.options.disableStdin = true;
    term.options.cursorBlink = false;
    if (exit?.problem) setStatus(exit.problem);
    else setStatus(exit ? `Exited with code ${exit.exit_code}` : "Connection lost; the command was terminated");
  };
  term.onData((text) => send(encoder.encode(text)));
  term.onBinary((text) => send(Uint8Array.from(text, (char) => char.charCodeAt(0))));
  term.onResize(({ rows, cols }) => send(JSON.stringify({ rows, columns: cols })));
  const watcher = new ResizeObserver(() => fit.fit());
  watcher.observe(screen);
  return () => {
    watcher.disconnect();
    socket.onclose = null;
    socket.close();
    term.dispose();
  };
}
