// The Logs page: choose a stack, or a service that is in none, and search its logs.

import { query } from "./api.js";
import { el, fill } from "./dom.js";
import { logView } from "./logs.js";

export function logs(main, live, kind, name) {
  const choices = el("nav", { class: "buttons", "aria-label": "Log sources" });
  const view = ["stack", "service"].includes(kind) && name ? logView(live, { [kind]: name }) : null;
  fill(main, el("h1", {}, view ? `Logs of ${name}` : "Logs"), view ? null : el("p", { class: "summary" }, "Choose a stack or a service to read or search its logs."), choices, view?.element);
  const link = (source) => el("a", { class: "button", href: `/logs/${source.kind}/${encodeURIComponent(source.name)}` }, source.name);
  query("log-sources").then(
    (sources) => fill(choices, sources.length ? sources.map(link) : el("p", { class: "summary" }, "There are no services whose logs you can read.")),
    (error) => fill(choices, el("p", { class: "problem" }, error.message)),
  );
  return Object.assign(() => {}, { close: () => view?.close() });
}
