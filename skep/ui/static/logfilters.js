// The log viewer's search form. Its state is the page's query string, so that a search can be shared.

import { el } from "./dom.js";

const LIVE = "live";
const ALL = "all";
const CUSTOM = "custom";
const RANGES = [[LIVE, "Live"], ["300", "Last 5 minutes"], ["3600", "Last hour"], ["86400", "Last day"], [ALL, "All time"], [CUSTOM, "Custom range"]];

/** Returns a link to the logs of one revision, on the page at `path`. */
export function revisionLogsLink(number, path = location.pathname) {
  return el("a", { href: `${path}?revision=${number}#output`, "aria-label": `Logs of revision ${number}` }, "Logs");
}

/** Converts a timestamp to the value of a datetime-local input, or to "" if it is invalid. */
function toLocal(timestamp) {
  const date = new Date(timestamp ?? NaN);
  return Number.isNaN(date.getTime()) ? "" : new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, -1);
}

/** Creates the form, with `extra` controls before its button. It calls `onChange` after updating the URL. */
export function logFilters(extra, onChange) {
  const url = new URLSearchParams(location.search);
  const grep = el("input", { type: "search", placeholder: "Text or regular expression", "aria-label": "Search logs", spellcheck: "false", autocapitalize: "off", value: url.get("grep") });
  const revision = el("input", { type: "number", min: 1, placeholder: "Revision", "aria-label": "Revision", value: url.get("revision") });
  const range = el("select", { "aria-label": "Time range" }, RANGES.map(([value, text]) => el("option", { value }, text)));
  const [from, until] = ["from", "until"].map((name) => el("input", { type: "datetime-local", step: "any", value: toLocal(url.get(name)) }));
  const custom = el("div", {}, el("label", {}, "From", from), el("label", {}, "Until", until));
  const element = el("form", { role: "search", "aria-label": "Logs", class: "log-filters" }, grep, revision, range, extra, el("button", {}, "Search"), custom);

  /** The range that applies until the user chooses one: a search covers earlier releases. */
  const defaultRange = () => (grep.value || revision.value ? ALL : LIVE);
  let isRangeChosen = RANGES.some(([value]) => value === url.get("range"));
  range.value = isRangeChosen ? url.get("range") : defaultRange();
  custom.hidden = range.value !== CUSTOM;

  const toDate = (input) => (range.value === CUSTOM && input.value ? new Date(input.value) : null);

  function apply() {
    if (!isRangeChosen) range.value = defaultRange();
    custom.hidden = range.value !== CUSTOM;
    const state = { grep: grep.value, revision: revision.value, range: isRangeChosen && range.value, from: toDate(from)?.toISOString(), until: toDate(until)?.toISOString() };
    const search = String(new URLSearchParams(Object.entries(state).filter(([, value]) => value)));
    history.replaceState(history.state, "", location.pathname + (search && `?${search}#output`));
    onChange();
  }

  element.addEventListener("submit", (event) => {
    event.preventDefault();
    apply();
  });
  // The field's clear button does not submit the form.
  grep.addEventListener("input", () => grep.value || apply());
  range.addEventListener("change", () => {
    isRangeChosen = true;
    apply();
  });

  return {
    element,
    isLive: () => range.value === LIVE,
    /** Returns the parameters for `skep.ui.output.read_logs`. */
    params: () => ({
      grep: grep.value,
      revision: revision.value,
      follow: range.value === LIVE ? "1" : "",
      since: Number(range.value) || "",
      from_ms: toDate(from)?.getTime() ?? "",
      until_ms: toDate(until)?.getTime() ?? "",
    }),
    /** Repeats the search, starting at a Unix time in milliseconds. */
    continueFrom(timeMs) {
      if (range.value !== CUSTOM) until.value = "";
      from.value = toLocal(timeMs);
      range.value = CUSTOM;
      isRangeChosen = true;
      apply();
    },
  };
}
