// Cell animations: a cell moves to the node of a task's replacement, and fills in when its task starts
// running. They use the Web Animations API, which is cheaper than redrawing the canvas for every frame.

import { el } from "./dom.js";

const TRAVEL_MS = 700;
const FILL_MS = 400;
const EASING = "cubic-bezier(0.45, 0, 0.2, 1)";
// Size of a starting cell's core, relative to a full cell.
const CORE = 0.45;
// Maximum number of concurrent animations. Additional cells appear immediately.
const LIMIT = 12;

export function motion() {
  // Elements are pooled because adding or removing one makes the browser recompute all layers.
  const free = Array.from({ length: LIMIT }, () => el("i"));
  const layer = el("div", { class: "motion", "aria-hidden": "true" }, free);
  const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
  const moving = new Map();

  return {
    layer,
    /** Returns the state to draw at a task's position, or null while its cell is moving there. */
    lookOf: (task) => (moving.has(task.id) ? moving.get(task.id) : task.look),
    /** Reserves an animation for a task and returns whether it succeeded. `look` is drawn until it ends. */
    tryStart(task, look) {
      if (reducedMotion.matches || document.hidden || moving.size >= LIMIT || moving.has(task.id)) return false;
      moving.set(task.id, look);
      return true;
    },
    /** Moves a cell between two points, or fills it at `to` if there is no `from`, and then calls `onDone`. */
    async move(task, { from, to, radius, colour: color }, onDone) {
      if (to) {
        const cell = free.pop();
        cell.dataset.colour = color;
        cell.style.setProperty("--radius", `${radius * 0.92}px`);
        // Use pixels: other units prevent the animation from running on the compositor.
        const keyframe = ([x, y], scale) => ({ opacity: 1, transform: `translate(${x}px, ${y}px) scale(${scale})` });
        const steps = from ? [keyframe(from, 1), keyframe(to, task.look === "running" ? 1 : CORE)] : [keyframe(to, CORE), keyframe(to, 1)];
        const animation = cell.animate(steps, { duration: from ? TRAVEL_MS : FILL_MS, easing: EASING, fill: "forwards" });
        await animation.finished;
        // Keep the cell visible until the canvas has been redrawn.
        requestAnimationFrame(() => requestAnimationFrame(() => animation.cancel()));
        free.push(cell);
      }
      moving.delete(task.id);
      onDone();
    },
  };
}
