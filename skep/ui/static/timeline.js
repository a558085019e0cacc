// The last hour as a line of events. A click or the arrow keys stop at a time: the whole overview shows
// the state of that time, and below the line are the events before it. From there, it can be watched again.

import { emptied } from "./cells.js";
import { clock, el, fill, say } from "./dom.js";

const HOUR_S = 3600;
const LINES = 8;
// Nobody reads faster.
const PAINT_PERIOD_MS = 1000;
// What is watched again is so much faster than it was, and leaves out times in which nothing happened.
const FASTER = 8;
const TICK_MS = 250;
const QUIET_S = 5;

export function timeline(live) {
  const canvas = el("canvas", { "aria-hidden": "true" });
  const slider = el("input", { type: "range", min: 0, max: HOUR_S, value: HOUR_S, step: 1, "aria-label": "Moment of the last hour" });
  const when = el("output", {}, "now");
  const back = el("button", { class: "small", hidden: true, on: { click: () => stopAt(HOUR_S) } }, "Back to now");
  const play = el("button", { class: "small", on: { click: () => (ticking ? stop() : watch()) } }, "Watch it again");
  const list = el("ol", { class: "events" });
  const element = el(
    "section",
    { class: "hour", "aria-labelledby": "hour-title" },
    el("h2", { id: "hour-title" }, "The last hour"),
    el("span", { class: "when" }, when, back, play),
    el("div", { class: "line" }, canvas, slider),
    list,
  );
  let timer = 0;
  let ticking = 0;
  let chosen = null;

  function stop() {
    clearInterval(ticking);
    ticking = 0;
    say(play, "Watch it again");
  }

  /** Goes on from the chosen time, or from the first that is known, until now. */
  async function watch() {
    say(play, "Stop");
    ticking = setInterval(tick, TICK_MS);
    await live.recall();
    if (chosen === null) stopAt(Math.max(0, live.since - Date.now() / 1000 + HOUR_S));
  }

  function tick() {
    if (chosen === null) return;
    const next = live.nextAfter(chosen);
    const wanted = chosen + (FASTER * TICK_MS) / 1000;
    chosen = next > wanted + QUIET_S ? next - 1 : wanted;
    if (chosen < Date.now() / 1000 - 1) {
      slider.value = chosen - Date.now() / 1000 + HOUR_S;
      live.goOn(chosen);
      later();
    } else {
      stop();
      stopAt(HOUR_S);
    }
  }

  function stopAt(seconds) {
    slider.value = seconds;
    chosen = seconds >= HOUR_S ? null : Date.now() / 1000 - HOUR_S + seconds;
    if (document.activeElement === back) slider.focus();
    back.hidden = chosen === null;
    live.show(chosen);
    paint();
  }

  function paint() {
    timer = 0;
    const events = [...live.all("event").values()].sort((a, b) => a.time - b.time);
    line(canvas, events);
    const end = events.findLastIndex((each) => each.time <= (chosen ?? Infinity)) + 1;
    if (chosen !== null) slider.value = chosen - Date.now() / 1000 + HOUR_S;
    if (chosen === null) say(when, "now");
    else if (chosen >= live.since) say(when, `as it was at ${clock(chosen)}`);
    else say(when, `events until ${clock(chosen)}; states are known since ${clock(live.since)}`);
    fill(list, events.slice(Math.max(0, end - LINES), end).reverse().map(entry));
  }

  const later = () => (timer ||= setTimeout(paint, PAINT_PERIOD_MS));
  slider.addEventListener("input", async () => {
    const wanted = Number(slider.value);
    stopAt(wanted);
    if (chosen === null || chosen >= live.since) return;
    await live.recall();
    if (Number(slider.value) === wanted) stopAt(wanted);
  });
  new ResizeObserver(later).observe(element);
  return {
    element,
    close() {
      stop();
      if (live.isPast) live.show(null);
    },
    update(changes) {
      if (changes === null || changes.some((each) => each.kind === "event")) later();
    },
  };
}

function entry(event) {
  const kind = ["node", "service"].includes(event.about) ? event.about : "";
  const target = kind ? event.name : event.service;
  const subject = event.about === "task" ? event.name : `${event.about} ${event.name}`;
  return el(
    "li",
    { class: event.is_bad ? "bad" : null },
    el("time", {}, clock(event.time)),
    target ? el("a", { href: `/${kind || "service"}/${encodeURIComponent(target)}` }, subject) : el("span", {}, subject),
    event.node && event.about === "task" ? el("span", { class: "where" }, `on ${event.node}`) : null,
    el("span", { class: "what" }, event.what),
  );
}

/** A mark for each event, taller and with a head for bad ones. */
function line(canvas, events) {
  const { on, width, height, style } = emptied(canvas);
  if (!width) return;
  const now = Date.now() / 1000;
  const [plain, bad] = [style.color, style.getPropertyValue("--bad")];
  for (const { time, is_bad: isBad } of events) {
    const x = Math.round(((time - now + HOUR_S) / HOUR_S) * (width - 2));
    if (x < 0) continue;
    on.fillStyle = isBad ? bad : plain;
    on.fillRect(x, isBad ? height * 0.2 : height * 0.45, 2, isBad ? height * 0.6 : height * 0.35);
    if (isBad) on.fillRect(x - 2, height * 0.2, 6, 4);
  }
}
