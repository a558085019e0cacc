// Tasks as cells of a honeycomb, drawn on a canvas: ten thousand of them stay cheap. Each state has
// a shape of its own, so that colours aren't needed to tell them apart.

import { byName } from "./dom.js";

const HEXAGON = [...Array(6)].map((_, side) => {
  const angle = (Math.PI / 3) * side - Math.PI / 2;
  return [Math.cos(angle), Math.sin(angle)];
});
export const SQRT3 = Math.sqrt(3);

export const LOOKS = {
  running: "running",
  unhealthy: "unhealthy",
  starting: "starting",
  waiting: "waiting",
  stopping: "stopping",
  lost: "lost with its node",
  failed: "failed",
  done: "done",
};

/** The colours of the present theme; read again when that changes. */
let theme;
export function colours() {
  if (!theme) {
    const style = getComputedStyle(document.documentElement);
    const read = (name) => style.getPropertyValue(name).trim();
    theme = {
      services: [...Array(12)].map((_, number) => read(`--service-${number}`)),
      bad: read("--bad"),
      busy: read("--busy"),
      badGround: read("--bad-ground"),
      surface: read("--surface"),
      line: read("--line"),
    };
  }
  return theme;
}
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  theme = undefined;
  dispatchEvent(new Event("themed"));
});

/** Tasks in the order of their cells: by service and slot. */
export function inOrder(tasks) {
  return [...tasks].sort(
    (a, b) => byName(a.name, b.name) || (a.revision ?? 0) - (b.revision ?? 0) || (a.id < b.id ? -1 : 1),
  );
}

/** Where the cells are, on a canvas of this width: their centres, and the height that they need. */
function layout(count, width, radius) {
  const step = SQRT3 * radius;
  const columns = Math.max(1, Math.floor(width / step - 0.5));
  const places = [];
  for (let number = 0; number < count; number += 1) {
    const row = Math.floor(number / columns);
    const column = number % columns;
    places.push([(column + 0.5 + (row % 2) / 2) * step, (1 + 1.5 * row) * radius]);
  }
  const rows = Math.max(1, Math.ceil(count / columns));
  return { places, height: Math.ceil((1.5 * rows + 0.5) * radius) + 1 };
}

/** An empty canvas as sharp as the screen: what draws `on` it, its size in CSS pixels, and its style. */
export function emptied(canvas) {
  const { clientWidth: width, clientHeight: height } = canvas;
  const scale = devicePixelRatio || 1;
  canvas.width = width * scale;
  canvas.height = height * scale;
  const on = canvas.getContext("2d");
  on.scale(scale, scale);
  return { on, width, height, style: getComputedStyle(canvas) };
}

/**
 * Draws tasks on a canvas of `width` CSS pixels. `colourOf` gives the number of a task's colour;
 * `isFaint` says which are in the background, and `lookOf` how a task looks, or null to leave its place free.
 */
export function draw(canvas, tasks, { width, radius, colourOf, isFaint = () => false, isOld = () => false, lookOf = (task) => task.look }) {
  const { places, height } = layout(tasks.length, width, radius);
  const scale = devicePixelRatio || 1;
  const [pixelsX, pixelsY] = [Math.round(width * scale), Math.round(height * scale)];
  if (canvas.width !== pixelsX || canvas.height !== pixelsY) {
    canvas.width = pixelsX;
    canvas.height = pixelsY;
    canvas.style.setProperty("width", `${width}px`);
    canvas.style.setProperty("height", `${height}px`);
  }
  const on = canvas.getContext("2d");
  on.setTransform(scale, 0, 0, scale, 0, 0);
  on.clearRect(0, 0, width, height);
  tasks.forEach((task, number) => {
    on.globalAlpha = isFaint(task) ? 0.15 : isOld(task) ? 0.45 : 1;
    const look = lookOf(task);
    if (look) cell(on, places[number], radius, look, colours().services[colourOf(task)]);
  });
  on.globalAlpha = 1;
  canvas.places = places;
}

function hexagon(on, [x, y], radius) {
  on.beginPath();
  HEXAGON.forEach(([dx, dy], side) => {
    if (side) on.lineTo(x + dx * radius, y + dy * radius);
    else on.moveTo(x + dx * radius, y + dy * radius);
  });
  on.closePath();
}

/** Draws one task as a cell, in the colour that `on` fills with. */
export function cell(on, [x, y], radius, look, colour) {
  const line = Math.max(1, radius / 5);
  const { bad, surface } = colours();
  on.fillStyle = colour;
  on.strokeStyle = look === "failed" ? bad : colour;
  on.lineWidth = line;
  on.setLineDash([]);
  if (look === "running" || look === "unhealthy" || look === "done") {
    hexagon(on, [x, y], radius * 0.92);
    on.fill();
    if (look === "unhealthy") {
      on.strokeStyle = surface;
      on.beginPath();
      on.moveTo(x, y - radius * 0.5);
      on.lineTo(x, y + radius * 0.1);
      on.moveTo(x, y + radius * 0.35);
      on.lineTo(x, y + radius * 0.5);
      on.lineWidth = line * 1.3;
      on.stroke();
    }
    return;
  }
  if (look === "waiting" || look === "lost") on.setLineDash([radius / 3, radius / 4]);
  hexagon(on, [x, y], radius * 0.92 - line / 2);
  on.stroke();
  on.setLineDash([]);
  if (look === "starting") {
    hexagon(on, [x, y], radius * 0.42);
    on.fill();
  } else if (look === "stopping") {
    on.save();
    on.beginPath();
    on.rect(x - radius, y, 2 * radius, radius);
    on.clip();
    hexagon(on, [x, y], radius * 0.92);
    on.fill();
    on.restore();
  } else if (look === "failed" || look === "lost") {
    const arm = radius * 0.35;
    on.lineWidth = line * 1.2;
    on.beginPath();
    on.moveTo(x - arm, y - arm);
    on.lineTo(x + arm, y + arm);
    if (look === "failed") {
      on.moveTo(x + arm, y - arm);
      on.lineTo(x - arm, y + arm);
    }
    on.stroke();
  }
}

/** The task under the pointer. */
export function taskAt(canvas, tasks, radius, event) {
  const found = (canvas.places ?? []).findIndex(
    ([x, y]) => Math.hypot(event.offsetX - x, event.offsetY - y) < radius,
  );
  return tasks[found];
}
