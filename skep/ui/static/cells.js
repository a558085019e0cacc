// Draws tasks as honeycomb cells on a canvas, which stays fast with 10,000 tasks. Each state has a distinct
// shape, so states can be told apart without color.

import { byName } from "./dom.js";

const HEXAGON = [...Array(6)].map((_, side) => {
  const angle = (Math.PI / 3) * side - Math.PI / 2;
  return [Math.cos(angle), Math.sin(angle)];
});
export const SQRT3 = Math.sqrt(3);

export const STATE_LABELS = {
  running: "running",
  unhealthy: "unhealthy",
  unready: "not ready",
  unknown: "health unknown",
  starting: "starting",
  waiting: "waiting",
  stopping: "stopping",
  lost: "lost (node down)",
  failed: "failed",
  done: "done",
};

/** The current theme's colors, cached until the theme changes. */
let theme;
export function themeColors() {
  if (!theme) {
    const style = getComputedStyle(document.documentElement);
    const read = (name) => style.getPropertyValue(name).trim();
    theme = {
      services: [...Array(12)].map((_, index) => read(`--service-${index}`)),
      bad: read("--bad"),
      busy: read("--busy"),
      badBackground: read("--bad-ground"),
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

/** Sorts tasks into display order: by service, slot and revision. */
export function sortTasks(tasks) {
  return [...tasks].sort(
    (a, b) => byName(a.name, b.name) || (a.revision ?? 0) - (b.revision ?? 0) || (a.id < b.id ? -1 : 1),
  );
}

/** Returns the cell centers and the total height for a canvas of the given width. */
function layout(count, width, radius) {
  const step = SQRT3 * radius;
  const columns = Math.max(1, Math.floor(width / step - 0.5));
  const positions = [];
  for (let index = 0; index < count; index += 1) {
    const row = Math.floor(index / columns);
    const column = index % columns;
    positions.push([(column + 0.5 + (row % 2) / 2) * step, (1 + 1.5 * row) * radius]);
  }
  const rows = Math.max(1, Math.ceil(count / columns));
  return { positions, height: Math.ceil((1.5 * rows + 0.5) * radius) + 1 };
}

/** Clears a canvas and scales it to the device pixel ratio. Returns its context, CSS size and computed style. */
export function resetCanvas(canvas) {
  const { clientWidth: width, clientHeight: height } = canvas;
  const scale = devicePixelRatio || 1;
  canvas.width = width * scale;
  canvas.height = height * scale;
  const ctx = canvas.getContext("2d");
  ctx.scale(scale, scale);
  return { ctx, width, height, style: getComputedStyle(canvas) };
}

/**
 * Draws tasks on a canvas that is `width` CSS pixels wide. `colorOf` returns a task's color index, `isDimmed`
 * whether to fade it, and `lookOf` its display state, or null to leave its position empty.
 */
export function draw(canvas, tasks, { width, radius, colorOf, isDimmed = () => false, isOld = () => false, lookOf = (task) => task.look }) {
  const { positions, height } = layout(tasks.length, width, radius);
  const scale = devicePixelRatio || 1;
  const [pixelsX, pixelsY] = [Math.round(width * scale), Math.round(height * scale)];
  if (canvas.width !== pixelsX || canvas.height !== pixelsY) {
    canvas.width = pixelsX;
    canvas.height = pixelsY;
    canvas.style.setProperty("width", `${width}px`);
    canvas.style.setProperty("height", `${height}px`);
  }
  const ctx = canvas.getContext("2d");
  ctx.setTransform(scale, 0, 0, scale, 0, 0);
  ctx.clearRect(0, 0, width, height);
  tasks.forEach((task, index) => {
    ctx.globalAlpha = isDimmed(task) ? 0.15 : isOld(task) ? 0.45 : 1;
    const look = lookOf(task);
    if (look) cell(ctx, positions[index], radius, look, themeColors().services[colorOf(task)]);
  });
  ctx.globalAlpha = 1;
  canvas.positions = positions;
}

function hexagon(ctx, [x, y], radius) {
  ctx.beginPath();
  HEXAGON.forEach(([dx, dy], side) => {
    if (side) ctx.lineTo(x + dx * radius, y + dy * radius);
    else ctx.moveTo(x + dx * radius, y + dy * radius);
  });
  ctx.closePath();
}

/** Draws one task as a cell in the given color. */
export function cell(ctx, [x, y], radius, look, color) {
  const line = Math.max(1, radius / 5);
  const { bad, surface } = themeColors();
  ctx.fillStyle = color;
  ctx.strokeStyle = look === "failed" ? bad : color;
  ctx.lineWidth = line;
  ctx.setLineDash([]);
  if (look === "running" || look === "unhealthy" || look === "done") {
    hexagon(ctx, [x, y], radius * 0.92);
    ctx.fill();
    if (look === "unhealthy") {
      ctx.strokeStyle = surface;
      ctx.beginPath();
      ctx.moveTo(x, y - radius * 0.5);
      ctx.lineTo(x, y + radius * 0.1);
      ctx.moveTo(x, y + radius * 0.35);
      ctx.lineTo(x, y + radius * 0.5);
      ctx.lineWidth = line * 1.3;
      ctx.stroke();
    }
    return;
  }
  if (look === "waiting" || look === "lost") ctx.setLineDash([radius / 3, radius / 4]);
  hexagon(ctx, [x, y], radius * 0.92 - line / 2);
  ctx.stroke();
  ctx.setLineDash([]);
  if (look === "starting") {
    hexagon(ctx, [x, y], radius * 0.42);
    ctx.fill();
  } else if (look === "unready") {
    ctx.fillRect(x - radius * 0.4, y - line * 0.7, radius * 0.8, line * 1.4);
  } else if (look === "unknown") {
    hexagon(ctx, [x, y], radius * 0.42);
    ctx.stroke();
  } else if (look === "stopping") {
    ctx.save();
    ctx.beginPath();
    ctx.rect(x - radius, y, 2 * radius, radius);
    ctx.clip();
    hexagon(ctx, [x, y], radius * 0.92);
    ctx.fill();
    ctx.restore();
  } else if (look === "failed" || look === "lost") {
    const arm = radius * 0.35;
    ctx.lineWidth = line * 1.2;
    ctx.beginPath();
    ctx.moveTo(x - arm, y - arm);
    ctx.lineTo(x + arm, y + arm);
    if (look === "failed") {
      ctx.moveTo(x + arm, y - arm);
      ctx.lineTo(x - arm, y + arm);
    }
    ctx.stroke();
  }
}

/** Returns the task under the pointer. */
export function taskAt(canvas, tasks, radius, event) {
  const index = (canvas.positions ?? []).findIndex(
    ([x, y]) => Math.hypot(event.offsetX - x, event.offsetY - y) < radius,
  );
  return tasks[index];
}
