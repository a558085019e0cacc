// Many nodes as one picture: a tile for each, with its tasks. What changes is drawn again, tile by
// tile.

import { SQRT3, cell, colours, inOrder } from "./cells.js";
import { byName, counted, el, fill, say } from "./dom.js";
import { census, nodeGrid, stateOf } from "./nodes.js";

// Browsers need too long to lay out more boxes.
const BOXES_LIMIT = 80;
const PADDING = 2;
const GAP = 2;
// Cells are as large as the window allows, within these radii.
const [SMALLEST, LARGEST, STEP] = [1.8, 6, 0.2];
const SHARE_OF_WINDOW = 0.72;

/** Boxes or a map, whatever fits the number of nodes. On a wall, cells of few nodes are large. */
export function nodePicture(live, isWall = false) {
  const element = el("div");
  let shown;
  let isMap;
  let focused = "";

  return {
    element,
    update(changes) {
      const hasMany = live.all("node").size > BOXES_LIMIT;
      if (isMap === hasMany) {
        shown.update(changes);
        return;
      }
      isMap = hasMany;
      shown = isMap ? nodeMap(live) : nodeGrid(live, isWall);
      fill(element, shown.element);
      shown.focus(focused);
      shown.update(null);
    },
    /** Shows where the tasks of one service are; "" for all. */
    focus(id) {
      focused = id;
      shown.focus(id);
    },
  };
}

function nodeMap(live) {
  const canvas = el("canvas", { role: "img" });
  const link = el("a", { href: "/nodes" }, "All nodes as a list");
  const words = el("span", { "aria-hidden": "true" });
  const element = el("div", { class: "map" }, el("p", {}, words, link), canvas);
  const places = new Map();
  const due = new Set();
  let order = [];
  let tile;
  let focused = "";
  let frame = 0;
  let isNew = true;

  /** The size of tiles, and the place of each node. */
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
    order.forEach((id, number) => {
      const column = number % tile.columns;
      places.set(id, [column * (tile.width + GAP), Math.floor(number / tile.columns) * (tile.height + GAP)]);
    });
  }

  function paint() {
    frame = 0;
    if (!element.clientWidth) return;
    if (isNew) {
      isNew = false;
      places.clear();
      order = [...live.all("node").values()]
        .filter((each) => each.runs_tasks !== false)
        .sort((a, b) => byName(a.name, b.name))
        .map((each) => each.id);
      arrange();
      for (const id of order) due.add(id);
    }
    const on = canvas.getContext("2d");
    for (const id of due) if (places.has(id)) paintNode(on, id);
    due.clear();
    canvas.setAttribute("aria-label", `${counted(order.length, "node")} with their tasks`);
  }

  function paintNode(on, id) {
    const [left, top] = places.get(id);
    const { look } = stateOf(live.all("node").get(id));
    const theme = colours();
    on.globalAlpha = 1;
    on.clearRect(left - 1, top - 1, tile.width + 2, tile.height + 2);
    on.fillStyle = look === "bad" ? theme.badGround : theme.surface;
    on.strokeStyle = { bad: theme.bad, busy: theme.busy }[look] ?? theme.line;
    on.lineWidth = 1;
    on.setLineDash(look === "busy" ? [2, 2] : []);
    on.beginPath();
    on.rect(left + 0.5, top + 0.5, tile.width - 1, tile.height - 1);
    on.fill();
    on.stroke();
    inOrder(live.tasksOf("node", id).values()).forEach((task, number) => {
      const row = Math.floor(number / tile.across);
      const x = left + PADDING + ((number % tile.across) + 0.5 + (row % 2) / 2) * SQRT3 * tile.radius;
      const y = top + PADDING + (1 + 1.5 * row) * tile.radius;
      if (y > top + tile.height) return;
      on.globalAlpha = focused && task.service !== focused ? 0.12 : 1;
      cell(on, [x, y], tile.radius, task.look, theme.services[live.all("service").get(task.service)?.colour ?? 0]);
    });
  }

  const later = () => (frame ||= requestAnimationFrame(paint));
  const again = () => {
    isNew = true;
    later();
  };

  function nodeAt(event) {
    const column = Math.floor(event.offsetX / (tile.width + GAP));
    const row = Math.floor(event.offsetY / (tile.height + GAP));
    return column < tile.columns ? live.all("node").get(order[row * tile.columns + column]) : undefined;
  }

  canvas.addEventListener("mousemove", (event) => {
    const node = tile && nodeAt(event);
    say(words, node ? [node.name, stateOf(node).text, census([...live.tasksOf("node", node.id).values()])].filter(Boolean).join(", ") : "");
  });
  canvas.addEventListener("mouseleave", () => say(words, ""));
  canvas.addEventListener("click", (event) => {
    const node = nodeAt(event);
    if (node) dispatchEvent(new CustomEvent("goto", { detail: `/node/${encodeURIComponent(node.name)}` }));
  });
  new ResizeObserver(again).observe(element);

  return {
    element,
    update(changes) {
      if (changes === null) again();
      for (const { kind, id, now, before } of changes ?? []) {
        if (kind === "node" && !(now && before)) again();
        if (kind === "node") due.add(id);
        if (kind === "task") for (const each of [now, before]) if (each?.node) due.add(each.node);
      }
      if (due.size) later();
    },
    focus(id) {
      if (id === focused) return;
      focused = id;
      for (const each of order) due.add(each);
      later();
    },
  };
}
