// Resource usage charts for services and nodes, annotated with events such as releases and crashes.

import { query, createLoader } from "./api.js";
import { resetCanvas } from "./cells.js";
import { age, clock, el, fill, setText, size } from "./dom.js";
import { abbreviate } from "./values.js";

const PERIOD_MS = 10_000;
const RANGES = { "5 minutes": [300, 5], "1 hour": [3600, 60], "1 day": [86400, 900], "14 days": [1209600, 7200] };
// The [since, step] of queries, from the longest. A range that its data does not fill is read at a finer step.
const RESOLUTIONS = [...Object.values(RANGES), [1200, 15]].sort(([a], [b]) => b - a);
// Number of recent points that determine the current value.
const RECENT_POINTS = 3;
const MAX_ANNOTATIONS = 8;

const percent = (value) => `${Math.round(value * 100)}%`;
const rate = (value) => `${value < 10 ? value.toFixed(1) : Math.round(value)}/s`;
export const duration = (value) => (value < 1 ? `${Math.round(value * 1000)} ms` : `${value.toFixed(1)} s`);
/** The title and value formatter of each metric. */
const MEASURES = {
  cpu: ["CPU", (value) => value.toFixed(2)],
  memory: ["Memory", size],
  throttled: ["CPU throttling", percent],
  requests: ["Requests", rate],
  errors: ["Errors", rate],
  p50: ["Latency (p50)", duration],
  p99: ["Latency (p99)", duration],
  connections: ["Connections", rate],
  bytes: ["Traffic", (value) => `${size(value)}/s`],
  refused: ["Refused connections", rate],
  received: ["Received", (value) => `${size(value)}/s`],
  sent: ["Sent", (value) => `${size(value)}/s`],
  read: ["Disk reads", (value) => `${size(value)}/s`],
  written: ["Disk writes", (value) => `${size(value)}/s`],
  disk: ["Disk", size],
};
// These metrics are shown even if they are always zero.
const ALWAYS_SHOWN = ["cpu", "memory", "requests"];

/** Returns the median of the latest points, or null if they are all missing. */
function currentValue(points) {
  const values = points.slice(-RECENT_POINTS).filter((point) => point !== null);
  return values.length ? values.sort((a, b) => a - b)[Math.floor((values.length - 1) / 2)] : null;
}

/** Returns the time of a response's earliest point, or Infinity if it has none. */
function findStart({ first, step, series }) {
  const columns = Object.values(series).flatMap(Object.values);
  const indexes = columns.map((points) => points.findIndex((point) => point !== null)).filter((index) => index >= 0);
  return first + Math.min(...indexes) * step;
}

/** Reads all sources at the finest resolution that covers the first source's data in the last `range` seconds. */
async function readFitted([primary, ...others], range) {
  const read = async ([kind, ref], [since, step]) => ({ ...(await query("history", { of: kind, ref, since, step })), of: ref });
  let annotations;
  for (let index = RESOLUTIONS.findIndex(([since]) => since === range); ; index += 1) {
    const [resolution, finer] = RESOLUTIONS.slice(index);
    const response = await read(primary, resolution);
    // Events in the chosen range may explain why it has no data.
    annotations ??= response.annotations;
    // The step in progress is not part of the response.
    const span = response.first + resolution[0] + response.step - findStart(response);
    if (!finer || span > finer[0]) return [{ ...response, annotations }, ...(await Promise.all(others.map((source) => read(source, resolution))))];
  }
}

/**
 * Creates the charts for one object. `sources` is a list of [kind, name]; annotations come from the first.
 * `setCapacity` takes the capacity by measure, which becomes the top of its chart.
 */
export function charts(sources) {
  // Reserve the height while loading to avoid a layout shift.
  const grid = el("div", { class: "curves awaited" });
  const marks = el("ol", { class: "events marks" });
  const problem = el("p", { class: "summary" });
  let [range] = RANGES["1 hour"];
  const buttons = Object.entries(RANGES).map(([text, [since]]) => {
    const choose = () => {
      range = since;
      for (const button of buttons) button.setAttribute("aria-pressed", String(button.textContent === text));
      loader.refresh(0);
    };
    return el("button", { class: "small", "aria-pressed": String(since === range), on: { click: choose } }, text);
  });
  const head = el("div", { class: "heading" }, el("h2", {}, "Resource usage"), el("div", { class: "buttons" }, buttons));
  const events = el("details", { class: "findings", hidden: true }, el("summary", {}, "Events in this time range"), marks);
  const element = el("section", {}, head, problem, grid, events);
  const chartsByKey = new Map();
  let capacity = {};

  function show(responses) {
    grid.classList.remove("awaited");
    const [primary] = responses;
    const start = Math.min(...responses.map(findStart));
    const visibleKeys = new Set();
    for (const { first, step: seriesStep, series } of responses) {
      const skipped = Math.max(0, Math.floor((start - first) / seriesStep));
      for (const [name, measures] of Object.entries(series)) {
        for (const [measure, points] of Object.entries(measures)) {
          if (!points.some((point) => point) && !(ALWAYS_SHOWN.includes(measure) && points.some((point) => point !== null))) continue;
          const key = `${name} ${measure}`;
          visibleKeys.add(key);
          if (!chartsByKey.has(key)) chartsByKey.set(key, createChart(measure, name === primary.of ? "" : name.replace(`${primary.of}:`, "")));
          chartsByKey.get(key).show(points.slice(skipped), first + skipped * seriesStep, seriesStep, primary.annotations, capacity[measure] || 0);
        }
      }
    }
    for (const key of chartsByKey.keys()) if (!visibleKeys.has(key)) chartsByKey.delete(key);
    fill(grid, [...chartsByKey.values()].map((chart) => chart.element));
    for (const chart of chartsByKey.values()) chart.paint();
    setText(problem, visibleKeys.size ? `Last ${age(start)}` : "No data in this time range. Metrics appear about 10 seconds after a task starts.");
    events.hidden = !primary.annotations.length;
    fill(marks, groupRepeats(primary.annotations).slice(-MAX_ANNOTATIONS).map(annotationItem));
    loader.refresh(PERIOD_MS);
  }

  const loader = createLoader(
    () => readFitted(sources, range),
    show,
    (error) => {
      grid.classList.remove("awaited");
      setText(problem, `Failed to load metrics: ${error.message}`);
      loader.refresh(PERIOD_MS);
    },
  );
  function setCapacity(values) {
    if (JSON.stringify(values) !== JSON.stringify(capacity)) loader.refresh();
    capacity = values;
  }
  return { element, setCapacity, close: () => loader.close() };
}

/** Groups identical crashes and releases, and other events that are identical and simultaneous, ordered by their latest. */
function groupRepeats(marks) {
  const groups = new Map();
  for (const mark of marks) {
    const key = JSON.stringify([mark.kind, mark.text, mark.node, ["crash", "release"].includes(mark.kind) || mark.at_s]);
    const count = (groups.get(key)?.count ?? 0) + 1;
    groups.delete(key);
    groups.set(key, { ...mark, count });
  }
  return [...groups.values()];
}

function annotationItem(mark) {
  const isBad = ["crash", "lost", "rollback"].includes(mark.kind);
  const repeats = mark.kind === "crash" && mark.count > 1 ? " (repeatedly)" : "";
  return el(
    "li",
    { class: isBad ? "bad" : null },
    el("time", {}, clock(mark.at_s)),
    el("span", { class: "what" }, abbreviate(`${mark.kind}${mark.node ? ` on ${mark.node}` : ""}: ${mark.text}${repeats}`)),
  );
}

/** Creates one chart with its title and current value. */
function createChart(measure, label) {
  const [title, format] = MEASURES[measure] ?? [measure, String];
  const caption = label ? `${title}, ${label}` : title;
  const value = el("strong");
  const maximum = el("small");
  const canvas = el("canvas", { "aria-hidden": "true" });
  const element = el("figure", {}, el("figcaption", {}, el("span", { title: caption }, caption), value, maximum), canvas);
  let drawn = [];
  return {
    element,
    show(points, first, step, marks, capacity) {
      const now = currentValue(points);
      const top = Math.max(...points.map((point) => point ?? 0));
      setText(value, now !== null ? format(now) : measure === "requests" ? "no data" : "–");
      setText(maximum, capacity ? `of ${format(capacity)}, peak ${format(top)}` : `peak ${format(top)}`);
      drawn = [[points], marks.map((mark) => [(mark.at_s - first) / step, mark.kind]), capacity];
    },
    paint: () => drawChart(canvas, ...drawn),
  };
}

// Fewer points look like a stray mark.
const MIN_SPARKLINE_POINTS = 5;
const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates a sparkline for a table row. It uses SVG because browsers allocate a layer for each canvas, and
 * hundreds of layers slow down every animation on the page.
 */
export function sparkline() {
  const path = document.createElementNS(SVG, "path");
  const element = document.createElementNS(SVG, "svg");
  element.setAttribute("class", "curve");
  element.setAttribute("viewBox", "0 0 100 20");
  element.setAttribute("preserveAspectRatio", "none");
  element.setAttribute("aria-hidden", "true");
  element.setAttribute("hidden", "");
  element.append(path);
  return {
    element,
    show(points = []) {
      element.toggleAttribute("hidden", points.filter((point) => point !== null).length < MIN_SPARKLINE_POINTS);
      const top = Math.max(...points.map((point) => point ?? 0)) || 1;
      const step = 100 / Math.max(1, points.length - 1);
      let isPenDown = false;
      const segments = points.map((point, index) => {
        const at = `${isPenDown ? "L" : "M"}${(index * step).toFixed(1)} ${(19 - ((point ?? 0) / top) * 18).toFixed(1)}`;
        isPenDown = point !== null;
        return isPenDown ? at : "";
      });
      path.setAttribute("d", segments.join(""));
    },
  };
}

/**
 * Draws lines on a common scale, with annotations as vertical lines. The first line has the canvas's color, and
 * any other is dashed. The scale reaches at least `capacity`.
 */
export function drawChart(canvas, lines, marks = [], capacity = 0) {
  const { ctx, width, height, style } = resetCanvas(canvas);
  if (!width) return;
  const top = Math.max(capacity, ...lines.flat().map((point) => point ?? 0)) || 1;
  const toX = (index) => 1 + (index / Math.max(1, lines[0].length - 1)) * (width - 2);
  for (const [index, what] of marks) {
    ctx.fillStyle = style.getPropertyValue(["crash", "lost"].includes(what) ? "--bad" : "--muted");
    ctx.fillRect(toX(index), 0, 1, height);
  }
  ctx.lineWidth = 1.5;
  lines.forEach((points, line) => {
    ctx.strokeStyle = line ? style.getPropertyValue("--muted") : style.color;
    ctx.setLineDash(line ? [4, 3] : []);
    ctx.beginPath();
    points.forEach((point, index) => {
      if (point === null) return;
      const [x, y] = [toX(index), height - 1 - (point / top) * (height - 3)];
      // Starting to the left makes a point without neighbors visible.
      if ((points[index - 1] ?? null) === null) ctx.moveTo(x - 2, y);
      ctx.lineTo(x, y);
    });
    ctx.stroke();
  });
}
