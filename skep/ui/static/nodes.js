// The nodes with their tasks, a box for each node.

import { LOOKS, draw, inOrder, taskAt } from "./cells.js";
import { byName, el, fill, say, size } from "./dom.js";
import { motion } from "./motion.js";

// Cells set off together: the browser's work is the same for one and for ten, and so is the eye's.
const DEPARTURES_MS = 1800;
// How large cells are, by the number of nodes on the page.
const DENSITIES = [
  { name: "wide", nodes: 12, radius: 11 },
  { name: "normal", nodes: Infinity, radius: 7 },
];

const ON_A_WALL = [
  { name: "wide", nodes: 12, radius: 30 },
  { name: "wide", nodes: 30, radius: 18 },
  { name: "normal", nodes: Infinity, radius: 11 },
];

/** A box for each node. */
export function nodeGrid(live, isWall = false) {
  const densities = isWall ? ON_A_WALL : DENSITIES;
  const list = el("ul", { class: "hive" });
  const moves = motion();
  const element = el("div", { class: "comb" }, list, moves.layer);
  const boxes = new Map();
  const due = new Set();
  // Tasks whose cells begin to move, with the node and the place that they come from, if any.
  let leaving = [];
  let departedAt = -DEPARTURES_MS;
  let timer = 0;
  let density = densities[0];
  let focused = "";
  let frame = 0;

  const options = () => ({
    radius: density.radius,
    colourOf: (task) => live.all("service").get(task.service)?.colour ?? 0,
    isFaint: (task) => focused !== "" && task.service !== focused,
    lookOf: moves.lookOf,
  });

  function later(id) {
    due.add(id);
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      const ids = [...due];
      due.clear();
      // All widths are read before anything is changed, so that the browser lays out once.
      const widths = ids.map((each) => boxes.get(each)?.room.clientWidth ?? 0);
      ids.forEach((each, number) => boxes.get(each)?.draw(widths[number]));
      if (leaving.length) timer ||= setTimeout(setOff, departedAt + DEPARTURES_MS - performance.now());
    });
  }

  /** Finds a cell that begins to move, before its old place is drawn anew. */
  function see({ now, before }, gone) {
    if (!now?.node) return;
    if (before?.node === now.node) {
      if (["waiting", "starting"].includes(before.look) && now.look === "running" && moves.begins(now, "starting")) leaving.push({ task: now });
      return;
    }
    const isOld = (each) => each.name === now.name && each.id !== now.id && each.node !== now.node;
    const old = before ?? [...live.tasksOf("service", now.service).values(), ...gone].find(isOld);
    const place = old && boxes.get(old.node ?? "")?.placeOf(old);
    if (place && moves.begins(now, null)) leaving.push({ task: now, node: old.node ?? "", place });
  }

  function setOff() {
    timer = 0;
    departedAt = performance.now();
    const found = leaving;
    leaving = [];
    const origin = moves.layer.getBoundingClientRect();
    const pointOf = (id, place) => {
      const at = place && boxes.get(id)?.canvas.getBoundingClientRect();
      return at && [at.left - origin.left + place[0], at.top - origin.top + place[1]];
    };
    for (const { task: then, node, place } of found) {
      const task = live.all("task").get(then.id) ?? then;
      const to = pointOf(task.node, boxes.get(task.node)?.placeOf(task));
      const { radius, colourOf } = options();
      moves.move(task, { from: pointOf(node, place), to, radius, colour: colourOf(task) }, () => {
        const now = live.all("task").get(task.id);
        // It may have started on the way.
        if (now) see({ now, before: task }, []);
        later(task.node);
      });
    }
  }

  function setDensity() {
    const count = boxes.size;
    const next = densities.find((each) => count <= each.nodes);
    if (next === density && list.dataset.density) return;
    density = next;
    list.dataset.density = next.name;
    for (const id of boxes.keys()) later(id);
  }

  function arrange() {
    const order = [...boxes.values()].sort(
      (a, b) => a.rank() - b.rank() || byName(a.name(), b.name()),
    );
    const isSame = order.length === list.children.length && order.every((each, place) => list.children[place] === each.element);
    if (!isSame) fill(list, order.map((each) => each.element));
  }

  function update(changes) {
    let isMoved = changes === null;
    const ids = new Set();
    const tasks = (changes ?? []).filter((each) => each.kind === "task");
    const gone = tasks.filter((each) => !each.now).map((each) => each.before);
    for (const each of tasks) see(each, gone);
    if (changes === null) {
      for (const id of [...live.all("node").keys(), ...boxes.keys(), ""]) ids.add(id);
    }
    for (const { kind, id, now, before } of changes ?? []) {
      if (kind === "node") ids.add(id);
      if (kind === "node-figures") ids.add(id.split("/")[0]);
      if (kind === "task") for (const each of [now, before]) if (each) ids.add(each.node ?? "");
      if (kind === "service" && now?.colour !== before?.colour) for (const each of boxes.keys()) later(each);
    }
    for (const id of ids) {
      const isThere = id ? live.all("node").has(id) : live.tasksOf("node", "").size > 0;
      if (!isThere) {
        isMoved ||= boxes.has(id);
        boxes.delete(id);
        continue;
      }
      if (!boxes.has(id)) {
        boxes.set(id, nodeBox(live, id, options));
        isMoved = true;
      }
      boxes.get(id).update();
      later(id);
    }
    if (isMoved) {
      setDensity();
      arrange();
    }
  }

  const all = () => [...boxes.keys()].forEach(later);
  new ResizeObserver(all).observe(list);
  return {
    element,
    update,
    focus: (id) => {
      focused = id;
      all();
    },
  };
}

function nodeBox(live, id, options) {
  const title = el("span", { class: "name" });
  const words = el("span", { class: "state" });
  const canvas = el("canvas", { role: "img" });
  const room = el("span", { class: "room" }, canvas);
  const figures = el("span", { class: "figures" });
  const link = el("a", {}, el("span", { class: "head" }, title, words), room, figures);
  const element = el("li", {}, link);
  let tasks = [];
  canvas.addEventListener("mousemove", (event) => {
    const task = taskAt(canvas, tasks, options().radius, event);
    canvas.title = task ? `${task.name} ${LOOKS[task.look]}${task.error ? `: ${task.error}` : ""}` : "";
  });
  const node = () => live.all("node").get(id);
  return {
    element,
    room,
    canvas,
    /** Where a task's cell was drawn last. */
    placeOf: (task) => canvas.places?.[tasks.findIndex((each) => each.id === task.id)],
    name: () => node()?.name ?? "",
    rank: () => (id ? (node()?.runs_tasks === false ? 2 : 1) : 0),
    update() {
      const is = node();
      const state = is ? stateOf(is) : { look: "busy", text: "no node yet" };
      tasks = inOrder(live.tasksOf("node", id).values());
      say(title, is?.name ?? "Waiting");
      say(words, state.text);
      if (is) link.setAttribute("href", `/node/${encodeURIComponent(is.name)}`);
      element.dataset.look = state.look;
      element.classList.toggle("manager", is?.runs_tasks === false);
      canvas.setAttribute("aria-label", census(tasks));
      const has = live.all("node-figures").get(`${id}/figures`);
      fill(figures, has ? [figure("CPU", (has.cpu ?? 0).toFixed(1)), figure("free memory", size(has.memory_free ?? 0)), figure("used disk", size(has.disk_used ?? 0))] : []);
      link.title = `${is?.name ?? ""} ${state.text}`.trim();
    },
    draw: (width) => {
      if (width) draw(canvas, tasks, { width, ...options() });
    },
  };
}

function figure(name, text) {
  return el("span", {}, el("small", {}, name), text);
}

/** A node's state in words, as far as it is worth a word. */
export function stateOf(node) {
  const hasDuplicate = node.duplicates?.length > 0;
  if (node.state === "down") return { look: "bad", text: hasDuplicate ? "down, has a duplicate" : "down" };
  if (hasDuplicate) return { look: "busy", text: "has a duplicate" };
  if (node.state !== "ready" && node.runs_tasks !== false) return { look: "busy", text: "not connected yet" };
  const manager = node.manager;
  if (manager && !manager.is_reachable) return { look: "bad", text: "can't be reached" };
  if (node.is_disk_full) return { look: "bad", text: "disk full" };
  if (node.availability === "drain") return { look: "busy", text: "drained" };
  if (node.availability === "pause") return { look: "busy", text: "paused" };
  if (node.disk_alert) return { look: "busy", text: "low disk space" };
  if (manager?.role === "leader") return { look: "", text: "leads" };
  if (manager?.lag) return { look: "", text: `${manager.lag} behind` };
  return { look: "", text: "" };
}

/** "4 running, 1 starting". */
export function census(tasks) {
  const counts = new Map();
  for (const { look } of tasks) counts.set(look, (counts.get(look) ?? 0) + 1);
  if (!counts.size) return "no tasks";
  return [...counts].map(([look, count]) => `${count} ${LOOKS[look]}`).join(", ");
}
