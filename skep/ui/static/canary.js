// The comparison of a canary or blue-green release with the stable revision, on a service's page.

import { drawChart, duration } from "./charts.js";
import { age, el, fill } from "./dom.js";
import { dataTable, poll, status } from "./page.js";

const ratio = (value) => `${(value * 100).toFixed(1)}%`;
const measured = (value, format) => (value === null ? el("span", { class: "summary" }, "too little data") : format(value));
const CHARTS = { errors: ["Server errors", ratio], p99: ["Latency (p99)", duration] };

/** Creates the section, which is empty between releases. Call `update` after changes, and `close` at the end. */
export function canaryView(live, ref) {
  const element = el("section", { class: "canary", "aria-label": "Comparison of revisions" });
  let loader = null;
  function update() {
    if (live.named("service", ref)?.update) {
      loader?.refresh();
      loader ??= poll(element, "canary", { ref }, render);
    } else {
      loader?.close();
      loader = null;
      fill(element);
    }
  }
  update();
  return { element, update, close: () => loader?.close() };
}

function render({ title, progress, alarm, verdict, gap, hints, has_more_errors: hasMoreErrors, sides, span }) {
  if (!sides) return null;
  const hasRequests = sides.some((side) => side.requests);
  const heads = ["Revision", "Share", ...(hasRequests ? ["Requests", "Server errors", "Latency (p50)", "Latency (p99)"] : [])];
  const rows = sides.map((side, index) =>
    [
      `${side.revision} (${index ? "stable" : "new"})`,
      `${side.share}%`,
      side.requests.toLocaleString("en"),
      el("span", { class: hasMoreErrors && !index ? "problem" : null }, side.errors.toLocaleString("en"), " (", measured(side.error_ratio, ratio), ")"),
      measured(side.p50, duration),
      measured(side.p99, duration),
    ].slice(0, heads.length),
  );
  return [
    el("h2", {}, title),
    el("p", { class: "summary" }, [progress, ...hints].join("; ")),
    alarm ? el("p", { class: "alarm" }, status(["bad", alarm])) : null,
    el("p", { class: "verdict" }, status(verdict)),
    gap ? el("p", { class: "warning-line" }, gap) : null,
    dataTable(heads, rows),
    hasRequests ? el("div", { class: "curves" }, Object.keys(CHARTS).map((measure) => chart(measure, sides))) : null,
    hasRequests ? el("p", { class: "summary" }, `Last ${age(0, span)}. The solid line is the new revision, and the dashed line is the stable one.`) : null,
  ];
}

function chart(measure, sides) {
  const [title, format] = CHARTS[measure];
  const lines = sides.map((side) => side.lines[measure]);
  const known = lines.flat().filter((point) => point !== null);
  const canvas = el("canvas", { "aria-hidden": "true" });
  // The canvas has no size until it is on the page.
  new ResizeObserver(() => drawChart(canvas, lines)).observe(canvas);
  return el("figure", {}, el("figcaption", {}, el("span", {}, title), el("small", {}, known.length ? `peak ${format(Math.max(...known))}` : "no data")), canvas);
}
