// Curves of what services and nodes use, with releases, crashes and the like marked on them.

import { ask, reader } from "./ask.js";
import { emptied } from "./cells.js";
import { clock, el, fill, say, size } from "./dom.js";

const PERIOD_MS = 10_000;
const SPANS = { "5 minutes": [300, 5], "1 hour": [3600, 60], "1 day": [86400, 900], "14 days": [1209600, 7200] };
// The newest points, which count as the present.
const PRESENT = 3;
const MARKS = 8;
const FEW = 6;

const percent = (value) => `${Math.round(value * 100)} %`;
const rate = (value) => `${value < 10 ? value.toFixed(1) : Math.round(value)}/s`;
const duration = (value) => (value < 1 ? `${Math.round(value * 1000)} ms` : `${value.toFixed(1)} s`);
/** The title of each measure, and its values as text. */
const MEASURES = {
  cpu: ["Processors", (value) => value.toFixed(2)],
  memory: ["Memory", size],
  throttled: ["Held back by its limit", percent],
  requests: ["Requests", rate],
  errors: ["Errors", rate],
  p50: ["Half answered within", duration],
  p99: ["99 % answered within", duration],
  connections: ["Connections", rate],
  bytes: ["Traffic", (value) => `${size(value)}/s`],
  refused: ["Refused connections", rate],
  received: ["Received", (value) => `${size(value)}/s`],
  sent: ["Sent", (value) => `${size(value)}/s`],
  read: ["Read from disk", (value) => `${size(value)}/s`],
  written: ["Written to disk", (value) => `${size(value)}/s`],
  disk: ["Disk", size],
};
// They are shown even if nothing happens.
const ALWAYS = ["cpu", "memory"];

/** The median of the newest points; null if nothing is known about the present. */
function present(points) {
  const known = points.slice(-PRESENT).filter((each) => each !== null);
  return known.length ? known.sort((a, b) => a - b)[Math.floor((known.length - 1) / 2)] : null;
}

/** The curves of one thing. `sources` are lists of a kind and a name; the first one's marks count. */
export function curves(sources) {
  // It has its height at once, so that nothing below it moves.
  const room = el("div", { class: "curves awaited" });
  const marks = el("ol", { class: "events marks" });
  const problem = el("p", { class: "summary" });
  let [since, step] = SPANS["1 hour"];
  let isChosen = false;
  const buttons = Object.entries(SPANS).map(([text, span]) => {
    const choose = () => {
      [since, step] = span;
      isChosen = true;
      for (const each of buttons) each.setAttribute("aria-pressed", String(each.textContent === text));
      reading.again(0);
    };
    return el("button", { class: "small", "aria-pressed": String(span[0] === since), on: { click: choose } }, text);
  });
  const head = el("div", { class: "heading" }, el("h2", {}, "What it uses"), el("div", { class: "buttons" }, buttons));
  const element = el("section", {}, head, problem, room, marks);
  const figures = new Map();

  function show(answers) {
    room.classList.remove("awaited");
    const [own] = answers;
    // Of something new, an hour would show nothing but its end.
    const known = Math.max(0, ...Object.values(own.curves).map(({ cpu = [] }) => cpu.filter((each) => each !== null).length));
    if (!isChosen && known < FEW) {
      buttons[0].click();
      return;
    }
    isChosen = true;
    const wanted = new Set();
    for (const { first, step: own_step, curves: things } of answers) {
      for (const [name, measures] of Object.entries(things)) {
        for (const [measure, points] of Object.entries(measures)) {
          if (!points.some((each) => each) && !(ALWAYS.includes(measure) && points.some((each) => each !== null))) continue;
          const key = `${name} ${measure}`;
          wanted.add(key);
          if (!figures.has(key)) figures.set(key, figure(measure, name === own.of ? "" : name.replace(`${own.of}:`, "")));
          figures.get(key).show(points, first, own_step, own.marks);
        }
      }
    }
    for (const key of figures.keys()) if (!wanted.has(key)) figures.delete(key);
    fill(room, [...figures.values()].map((each) => each.element));
    for (const each of figures.values()) each.paint();
    say(problem, wanted.size ? "" : "Nothing was measured in this time. Figures begin some 10 seconds after the start of a task.");
    fill(marks, own.marks.slice(-MARKS).map(markLine));
    reading.again(PERIOD_MS);
  }

  const reading = reader(
    () => Promise.all(sources.map(async ([of, ref]) => ({ ...(await ask("history", { of, ref, since, step })), of: ref }))),
    show,
    (error) => {
      room.classList.remove("awaited");
      say(problem, `There is no history: ${error.message}`);
      reading.again(PERIOD_MS);
    },
  );
  return { element, close: () => reading.close() };
}

function markLine(mark) {
  const isBad = ["crash", "lost", "rollback"].includes(mark.what);
  return el(
    "li",
    { class: isBad ? "bad" : null },
    el("time", {}, clock(mark.at_s)),
    el("span", { class: "what" }, `${mark.what}${mark.node ? ` on ${mark.node}` : ""}: ${mark.text}`),
  );
}

/** One curve: its name and present value, and the line. */
function figure(measure, of) {
  const [title, shown] = MEASURES[measure] ?? [measure, String];
  const caption = of ? `${title}, ${of}` : title;
  const value = el("strong");
  const most = el("small");
  const canvas = el("canvas", { "aria-hidden": "true" });
  const element = el("figure", {}, el("figcaption", {}, el("span", { title: caption }, caption), value, most), canvas);
  let drawn = [];
  return {
    element,
    show(points, first, step, marks) {
      const now = present(points);
      const top = Math.max(...points.map((each) => each ?? 0));
      say(value, now === null ? "–" : shown(now));
      say(most, `up to ${shown(top)}`);
      drawn = [points, marks.map((mark) => [(mark.at_s - first) / step, mark.what])];
    },
    paint: () => line(canvas, ...drawn),
  };
}

const SVG = "http://www.w3.org/2000/svg";

/**
 * A small curve for a list. It is no canvas: browsers keep a layer for each of those, and hundreds of them make
 * everything that moves on the page expensive.
 */
export function smallCurve() {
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
      element.toggleAttribute("hidden", !points.length);
      const top = Math.max(...points.map((each) => each ?? 0)) || 1;
      const step = 100 / Math.max(1, points.length - 1);
      let isDown = false;
      const way = points.map((each, place) => {
        const at = `${isDown ? "L" : "M"}${(place * step).toFixed(1)} ${(19 - ((each ?? 0) / top) * 18).toFixed(1)}`;
        isDown = each !== null;
        return isDown ? at : "";
      });
      path.setAttribute("d", way.join(""));
    },
  };
}

/** Draws points, the highest one at the top, and marks as upright lines. */
function line(canvas, points, marks) {
  const { on, width, height, style } = emptied(canvas);
  if (!width) return;
  const top = Math.max(...points.map((each) => each ?? 0)) || 1;
  const across = (place) => (place / Math.max(1, points.length - 1)) * width;
  for (const [place, what] of marks) {
    on.fillStyle = style.getPropertyValue(["crash", "lost"].includes(what) ? "--bad" : "--muted");
    on.fillRect(across(place), 0, 1, height);
  }
  on.strokeStyle = style.color;
  on.lineWidth = 1.5;
  on.beginPath();
  let isDown = false;
  points.forEach((each, place) => {
    const at = [across(place), height - 1 - ((each ?? 0) / top) * (height - 3)];
    if (each === null) isDown = false;
    else if (isDown) on.lineTo(...at);
    else {
      on.moveTo(...at);
      isDown = true;
    }
  });
  on.stroke();
}
