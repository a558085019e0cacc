// A timeline of the last hour's events. Selecting a time with the mouse or arrow keys shows the overview as it
// was then, lists the preceding events, and sets the starting point for replay.

import { resetCanvas } from "./cells.js";
import { clock, el, fill, setText } from "./dom.js";
import { abbreviate, shorten } from "./values.js";

const HOUR_S = 3600;
const LINES = 8;
// Repainting more often would be too fast to read.
const PAINT_PERIOD_MS = 1000;
// Replay speed factor. Idle periods are skipped.
const REPLAY_SPEED = 8;
const TICK_MS = 250;
const QUIET_S = 5;

export function timeline(live) {
  const canvas = el("canvas", { "aria-hidden": "true" });
  const slider = el("input", { type: "range", min: 0, max: HOUR_S, value: HOUR_S, step: 1, "aria-label": "Time within the last hour" });
  const when = el("output", {}, "now");
  const back = el("button", { class: "small", hidden: true, on: { click: () => seek(HOUR_S) } }, "Back to now");
  const play = el("button", { class: "small", on: { click: () => (replayTimer ? stop() : replay()) } }, "Replay");
  const list = el("ol", { class: "events" });
  const element = el(
    "section",
    { class: "hour", "aria-labelledby": "hour-title" },
    el("h2", { id: "hour-title" }, "Last hour"),
    el("span", { class: "when" }, when, back, play),
    el("div", { class: "line" }, canvas, slider),
    list,
  );
  let timer = 0;
  let replayTimer = 0;
  let selectedTime = null;

  function stop() {
    clearInterval(replayTimer);
    replayTimer = 0;
    setText(play, "Replay");
  }

  /** Replays from the selected time, or from the earliest known time, up to now. */
  async function replay() {
    setText(play, "Stop");
    replayTimer = setInterval(tick, TICK_MS);
    await live.loadHistory();
    if (selectedTime === null) seek(Math.max(0, live.since - Date.now() / 1000 + HOUR_S));
  }

  function tick() {
    if (selectedTime === null) return;
    const next = live.nextChangeAfter(selectedTime);
    const target = selectedTime + (REPLAY_SPEED * TICK_MS) / 1000;
    selectedTime = next > target + QUIET_S ? next - 1 : target;
    if (selectedTime < Date.now() / 1000 - 1) {
      slider.value = selectedTime - Date.now() / 1000 + HOUR_S;
      live.advanceTo(selectedTime);
      schedulePaint();
    } else {
      stop();
      seek(HOUR_S);
    }
  }

  function seek(seconds) {
    slider.value = seconds;
    selectedTime = seconds >= HOUR_S ? null : Date.now() / 1000 - HOUR_S + seconds;
    if (document.activeElement === back) slider.focus();
    back.hidden = selectedTime === null;
    live.show(selectedTime);
    paint();
  }

  function paint() {
    timer = 0;
    const events = [...live.all("event").values()].sort((a, b) => a.time - b.time);
    drawTicks(canvas, events);
    const end = events.findLastIndex((event) => event.time <= (selectedTime ?? Infinity)) + 1;
    if (selectedTime !== null) slider.value = selectedTime - Date.now() / 1000 + HOUR_S;
    if (selectedTime === null) setText(when, "now");
    else if (selectedTime >= live.since) setText(when, `as of ${clock(selectedTime)}`);
    else setText(when, `events until ${clock(selectedTime)}; state history starts at ${clock(live.since)}`);
    fill(list, events.slice(Math.max(0, end - LINES), end).reverse().map(entry));
  }

  const schedulePaint = () => (timer ||= setTimeout(paint, PAINT_PERIOD_MS));
  slider.addEventListener("input", async () => {
    const target = Number(slider.value);
    seek(target);
    if (selectedTime === null || selectedTime >= live.since) return;
    await live.loadHistory();
    if (Number(slider.value) === target) seek(target);
  });
  new ResizeObserver(schedulePaint).observe(element);
  return {
    element,
    close() {
      stop();
      if (live.isPast) live.show(null);
    },
    update(changes) {
      if (changes === null || changes.some((change) => change.kind === "event")) schedulePaint();
    },
  };
}

function entry(event) {
  const kind = ["node", "service"].includes(event.object_kind) ? event.object_kind : "";
  const target = kind ? event.name : event.service;
  const subject = shorten(event.object_kind === "task" ? event.name : `${event.object_kind} ${event.name}`);
  return el(
    "li",
    { class: event.is_failure ? "bad" : null },
    el("time", {}, clock(event.time)),
    target ? el("a", { href: `/${kind || "service"}/${encodeURIComponent(target)}` }, subject) : el("span", {}, subject),
    event.node && event.object_kind === "task" ? el("span", { class: "where" }, `on ${event.node}`) : null,
    el("span", { class: "what" }, abbreviate(event.message)),
  );
}

/** Draws a tick for each event. Failures get a taller tick with a cap. */
function drawTicks(canvas, events) {
  const { ctx, width, height, style } = resetCanvas(canvas);
  if (!width) return;
  const now = Date.now() / 1000;
  const [plain, bad] = [style.color, style.getPropertyValue("--bad")];
  for (const { time, is_failure: isBad } of events) {
    const x = Math.round(((time - now + HOUR_S) / HOUR_S) * (width - 2));
    if (x < 0) continue;
    ctx.fillStyle = isBad ? bad : plain;
    ctx.fillRect(x, isBad ? height * 0.2 : height * 0.45, 2, isBad ? height * 0.6 : height * 0.35);
    if (isBad) ctx.fillRect(x - 2, height * 0.2, 6, 4);
  }
}
