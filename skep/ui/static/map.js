// A canvas map for large clusters, with one tile per node. Only tiles that change are redrawn.

import { SQRT3, cell, themeColors, sortTasks } from "./cells.js";
import { byName, pluralize, el, fill, setText } from "./dom.js";
import { summarizeTasks, nodeGrid, nodeStatus } from "./nodes.js";

// Above this number of nodes, laying out DOM boxes is too slow.
const BOXES_LIMIT = 80;
const PADDING = 2;
const GAP = 2;
// Cells use the largest radius in this range that fits the window.
const [SMALLEST, LARGEST, STEP] = [1.8, 6, 0.2];
const SHARE_OF_WINDOW = 0.72;

/** Shows nodes as boxes or as a map, depending on their number. The wall display uses larger cells. */
export function nodeView(live, isWall = false) {
  const element = el("div");
  let view;
  let isMap;
  let focused = "";

  return {
    element,
    update(changes) {
      const hasMany = live.all("node").size > BOXES_LIMIT;
      if (isMap === hasMany) {
        view.update(changes);
        return;
      }
      isMap = hasMany;
      view = isMap ? nodeMap(live) : nodeGrid(live, isWall);
      fill(element, view.element);
      view.focus(focused);
      view.update(null);
    },
    /** Highlights the tasks of one service, or of all services if `id` is "". */
    focus(id) {
      focused = id;
      view.focus(id);
    },
  };
}

function nodeMap(live) {
  const canvas = el("canvas", { role: "img" });
  const link = el("a", { href: "/nodes" }, "View as list");
  const caption = el("span", { "aria-hidden": "true" });
  const element = el("div", { class: "map" }, el("p", {}, caption, link), canvas);
  const positions = new Map();
  const dirty = new Set();
  let order = [];
  let tile;
  let focused = "";
  let frame = 0;
  let needsLayout = true;

  /** Computes the tile size and the position of each node. */
  function arrange() {
    const width = element.clientWidth;
    const tasks = Math.max(4, ...order.map((id) => live.tasksOf("node", id).size));
    const across = Math.ceil(Math.sqrt(1.5 * tasks));
    const rows = Math.ceil(tasks / across);
    for (let radius = LARGEST; ; radius -= STEP) {
      tile = {
        radius,
        across,
        width: (across + 0.5) * SQRT3 * radius + 2 * PADDING,
        height: (1.5 * rows + 0.5) * radius + 2 * PADDING,
      };
      tile.columns = Math.max(1, Math.floor((width + GAP) / (tile.width + GAP)));
      tile.all = Math.ceil(order.length / tile.columns) * (tile.height + GAP);
      if (tile.all <= innerHeight * SHARE_OF_WINDOW || radius - STEP < SMALLEST) break;
    }
    const scale = devicePixelRatio || 1;
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(tile.all * scale);
    canvas.style.setProperty("height", `${tile.all}px`);
    canvas.getContext("2d").setTransform(scale, 0, 0, scale, 0, 0);
    order.forEach((id, index) => {
      const column = index % tile.columns;
      positions.set(id, [column * (tile.width + GAP), Math.floor(index / tile.columns) * (tile.height + GAP)]);
    });
  }

  function paint() {
    frame = 0;
    if (!element.clientWidth) return;
    if (needsLayout) {
      needsLayout = false;
      positions.clear();
      order = [...live.all("node").values()]
        .filter((node) => node.runs_tasks !== false)
        .sort((a, b) => byName(a.name, b.name))
        .map((node) => node.id);
      arrange();
      for (const id of order) dirty.add(id);
    }
    const ctx = canvas.getContext("2d");
    for (const id of dirty) if (positions.has(id)) paintNode(ctx, id);
    dirty.clear();
    canvas.setAttribute("aria-label", `${pluralize(order.length, "node")} with their tasks`);
  }

  function paintNode(ctx, id) {
    const [left, top] = positions.get(id);
    const { look } = nodeStatus(live.all("node").get(id));
    const theme = themeColors();
    ctx.globalAlpha = 1;
    ctx.clearRect(left - 1, top - 1, tile.width + 2, tile.height + 2);
    ctx.fillStyle = look === "bad" ? theme.badBackground : theme.surface;
    ctx.strokeStyle = { bad: theme.bad, busy: theme.busy }[look] ?? theme.line;
    ctx.lineWidth = 1;
    ctx.setLineDash(look === "busy" ? [2, 2] : []);
    ctx.beginPath();
    ctx.rect(left + 0.5, top + 0.5, tile.width - 1, tile.height - 1);
    ctx.fill();
    ctx.stroke();
    sortTasks(live.tasksOf("node", id).values()).forEach((task, index) => {
      const row = Math.floor(index / tile.across);
      const x = left + PADDING + ((index % tile.across) + 0.5 + (row % 2) / 2) * SQRT3 * tile.radius;
      const y = top + PADDING + (1 + 1.5 * row) * tile.radius;
      if (y > top + tile.height) return;
      ctx.globalAlpha = focused && task.service !== focused ? 0.12 : 1;
      cell(ctx, [x, y], tile.radius, task.look, theme.services[live.all("service").get(task.service)?.colour ?? 0]);
    });
  }

  const schedulePaint = () => (frame ||= requestAnimationFrame(paint));
  const scheduleLayout = () => {
    needsLayout = true;
    schedulePaint();
  };

  function nodeAt(event) {
    const column = Math.floor(event.offsetX / (tile.width + GAP));
    const row = Math.floor(event.offsetY / (tile.height + GAP));
    return column < tile.columns ? live.all("node").get(order[row * tile.columns + column]) : undefined;
  }

  canvas.addEventListener("mousemove", (event) => {
    const node = tile && nodeAt(event);
    setText(caption, node ? [node.name, nodeStatus(node).text, summarizeTasks([...live.tasksOf("node", node.id).values()])].filter(Boolean).join(", ") : "");
  });
  canvas.addEventListener("mouseleave", () => setText(caption, ""));
  canvas.addEventListener("click", (event) => {
    const node = nodeAt(event);
    if (node) dispatchEvent(new CustomEvent("goto", { detail: `/node/${encodeURIComponent(node.name)}` }));
  });
  new ResizeObserver(scheduleLayout).observe(element);

  return {
    element,
    update(changes) {
      if (changes === null) scheduleLayout();
      for (const { kind, id, now, before } of changes ?? []) {
        if (kind === "node" && !(now && before)) scheduleLayout();
        if (kind === "node") dirty.add(id);
        if (kind === "task") for (const task of [now, before]) if (task?.node) dirty.add(task.node);
      }
      if (dirty.size) schedulePaint();
    },
    focus(id) {
      if (id === focused) return;
      focused = id;
      for (const nodeId of order) dirty.add(nodeId);
      schedulePaint();
    },
  };
}
