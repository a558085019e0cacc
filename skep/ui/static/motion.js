// Cells that are under way: from the node that loses a task to the one that gets its successor, and from an
// outline to a full cell. The browser moves them by itself, which costs it less than drawing each step.

import { el } from "./dom.js";

const TRAVEL_MS = 700;
const FILL_MS = 400;
const EASING = "cubic-bezier(0.45, 0, 0.2, 1)";
// How large the core of a cell is that starts, beside a full one.
const CORE = 0.45;
// Nobody can follow more. The others are at their places at once.
const LIMIT = 12;

export function motion() {
  // To add and remove elements would make the browser arrange all layers of the page each time.
  const free = Array.from({ length: LIMIT }, () => el("i"));
  const layer = el("div", { class: "motion", "aria-hidden": "true" }, free);
  const isStill = matchMedia("(prefers-reduced-motion: reduce)");
  const moving = new Map();

  return {
    layer,
    /** What to draw at a task's place: null while its cell is on the way there. */
    lookOf: (task) => (moving.has(task.id) ? moving.get(task.id) : task.look),
    /** Whether a task's cell begins to move. Until it arrives, `look` is drawn at its place. */
    begins(task, look) {
      if (isStill.matches || document.hidden || moving.size >= LIMIT || moving.has(task.id)) return false;
      moving.set(task.id, look);
      return true;
    },
    /** Moves it between two points, or fills it at `to`; calls `arrived` after that. */
    async move(task, { from, to, radius, colour }, arrived) {
      if (to) {
        const cell = free.pop();
        cell.dataset.colour = colour;
        cell.style.setProperty("--radius", `${radius * 0.92}px`);
        // Lengths in other units would keep the browser's compositor from moving it.
        const at = ([x, y], scale) => ({ opacity: 1, transform: `translate(${x}px, ${y}px) scale(${scale})` });
        const steps = from ? [at(from, 1), at(to, task.look === "running" ? 1 : CORE)] : [at(to, CORE), at(to, 1)];
        const way = cell.animate(steps, { duration: from ? TRAVEL_MS : FILL_MS, easing: EASING, fill: "forwards" });
        await way.finished;
        // Until its place is drawn.
        requestAnimationFrame(() => requestAnimationFrame(() => way.cancel()));
        free.push(cell);
      }
      moving.delete(task.id);
      arrived();
    },
  };
}
