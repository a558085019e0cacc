// The node grid: one box per node, containing its tasks.

import { STATE_LABELS, draw, sortTasks, taskAt } from "./cells.js";
import { byName, el, fill, setText } from "./dom.js";
import { motion } from "./motion.js";
import { badge } from "./page.js";
import { usageMeters } from "./values.js";

// Animations start in batches, because ten cost the browser no more than one and are as easy to follow.
const ANIMATION_BATCH_MS = 1800;
// Cell size by number of nodes.
const DENSITIES = [
  { name: "wide", nodes: 12, radius: 11 },
  { name: "normal", nodes: Infinity, radius: 7 },
];

const WALL_DENSITIES = [
  { name: "wide", nodes: 12, radius: 30 },
  { name: "wide", nodes: 30, radius: 18 },
  { name: "normal", nodes: Infinity, radius: 11 },
];

/** Creates the grid of node boxes. */
export function nodeGrid(live, isWall = false) {
  const densities = isWall ? WALL_DENSITIES : DENSITIES;
  const list = el("ul", { class: "hive" });
  const moves = motion();
  const element = el("div", { class: "comb" }, list, moves.layer);
  const boxes = new Map();
  const dirty = new Set();
  // Tasks waiting to be animated, with their previous node and position, if any.
  let queued = [];
  let animatedAt = -ANIMATION_BATCH_MS;
  let timer = 0;
  let density = densities[0];
  let focused = "";
  let frame = 0;

  const options = () => ({
    radius: density.radius,
    colorOf: (task) => live.all("service").get(task.service)?.colour ?? 0,
    isDimmed: (task) => focused !== "" && task.service !== focused,
    lookOf: moves.lookOf,
  });

  function scheduleDraw(id) {
    dirty.add(id);
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      const ids = [...dirty];
      dirty.clear();
      // Read all widths before writing to the DOM, so that layout runs only once.
      const widths = ids.map((nodeId) => boxes.get(nodeId)?.container.clientWidth ?? 0);
      ids.forEach((nodeId, index) => boxes.get(nodeId)?.draw(widths[index]));
      if (queued.length) timer ||= setTimeout(startAnimations, animatedAt + ANIMATION_BATCH_MS - performance.now());
    });
  }

  /** Queues an animation for a task change, before the task's old position is redrawn. */
  function queueAnimation({ now, before }, gone) {
    if (!now?.node) return;
    if (before?.node === now.node) {
      if (["waiting", "starting", "unready"].includes(before.look) && now.look === "running" && moves.tryStart(now, "starting")) queued.push({ task: now });
      return;
    }
    const isOld = (candidate) => candidate.name === now.name && candidate.id !== now.id && candidate.node !== now.node;
    const old = before ?? [...live.tasksOf("service", now.service).values(), ...gone].find(isOld);
    const position = old && boxes.get(old.node ?? "")?.positionOf(old);
    if (position && moves.tryStart(now, null)) queued.push({ task: now, node: old.node ?? "", place: position });
  }

  function startAnimations() {
    timer = 0;
    animatedAt = performance.now();
    const batch = queued;
    queued = [];
    const origin = moves.layer.getBoundingClientRect();
    const pointOf = (id, position) => {
      const rect = position && boxes.get(id)?.canvas.getBoundingClientRect();
      return rect && [rect.left - origin.left + position[0], rect.top - origin.top + position[1]];
    };
    for (const { task: original, node, place: position } of batch) {
      const task = live.all("task").get(original.id) ?? original;
      const to = pointOf(task.node, boxes.get(task.node)?.positionOf(task));
      const { radius, colorOf } = options();
      moves.move(task, { from: pointOf(node, position), to, radius, colour: colorOf(task) }, () => {
        const now = live.all("task").get(task.id);
        // The task may have started during the animation.
        if (now) queueAnimation({ now, before: task }, []);
        scheduleDraw(task.node);
      });
    }
  }

  function setDensity() {
    const count = boxes.size;
    const next = densities.find((option) => count <= option.nodes);
    if (next === density && list.dataset.density) return;
    density = next;
    list.dataset.density = next.name;
    for (const id of boxes.keys()) scheduleDraw(id);
  }

  function arrange() {
    const order = [...boxes.values()].sort(
      (a, b) => a.rank() - b.rank() || byName(a.name(), b.name()),
    );
    const isSame = order.length === list.children.length && order.every((box, index) => list.children[index] === box.element);
    if (!isSame) fill(list, order.map((box) => box.element));
  }

  function update(changes) {
    let isMoved = changes === null;
    const ids = new Set();
    const tasks = (changes ?? []).filter((change) => change.kind === "task");
    const gone = tasks.filter((change) => !change.now).map((change) => change.before);
    for (const change of tasks) queueAnimation(change, gone);
    if (changes === null) {
      for (const id of [...live.all("node").keys(), ...boxes.keys(), ""]) ids.add(id);
    }
    for (const { kind, id, now, before } of changes ?? []) {
      if (kind === "node") ids.add(id);
      if (kind === "node_usage") ids.add(id.split("/")[0]);
      if (kind === "task") for (const task of [now, before]) if (task) ids.add(task.node ?? "");
      if (kind === "service" && now?.colour !== before?.colour) for (const nodeId of boxes.keys()) scheduleDraw(nodeId);
    }
    for (const id of ids) {
      const exists = id ? live.all("node").has(id) : live.tasksOf("node", "").size > 0;
      if (!exists) {
        isMoved ||= boxes.has(id);
        boxes.delete(id);
        continue;
      }
      if (!boxes.has(id)) {
        boxes.set(id, nodeBox(live, id, options));
        isMoved = true;
      }
      boxes.get(id).update();
      scheduleDraw(id);
    }
    if (isMoved) {
      setDensity();
      arrange();
    }
  }

  const all = () => [...boxes.keys()].forEach(scheduleDraw);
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
  const status = el("span", { class: "state" });
  const canvas = el("canvas", { role: "img" });
  const container = el("span", { class: "room" }, canvas);
  const metrics = el("span", { class: "figures" });
  const link = el("a", {}, el("span", { class: "head" }, title, status), container, metrics);
  const element = el("li", {}, link);
  let tasks = [];
  canvas.addEventListener("mousemove", (event) => {
    const task = taskAt(canvas, tasks, options().radius, event);
    canvas.title = task ? `${task.name} ${STATE_LABELS[task.look]}${task.error ? `: ${task.error}` : ""}` : "";
  });
  const node = () => live.all("node").get(id);
  return {
    element,
    container,
    canvas,
    /** Returns the position at which a task's cell was last drawn. */
    positionOf: (task) => canvas.positions?.[tasks.findIndex((candidate) => candidate.id === task.id)],
    name: () => node()?.name ?? "",
    rank: () => (id ? (node()?.runs_tasks === false ? 2 : 1) : 0),
    update() {
      const doc = node();
      const state = doc ? nodeStatus(doc) : { look: "busy", text: "unassigned" };
      tasks = sortTasks(live.tasksOf("node", id).values());
      setText(title, doc?.name ?? "Pending");
      setText(status, state.text);
      if (doc) link.setAttribute("href", `/node/${encodeURIComponent(doc.name)}`);
      element.dataset.look = state.look;
      element.classList.toggle("manager", doc?.runs_tasks === false);
      canvas.setAttribute("aria-label", summarizeTasks(tasks));
      fill(metrics, usageMeters(doc, live.all("node_usage").get(`${id}/usage`)));
      link.title = `${doc?.name ?? ""} ${state.text}`.trim();
    },
    draw: (width) => {
      if (width) draw(canvas, tasks, { width, ...options() });
    },
  };
}

/** Returns a node's status text and severity. The text is empty if there is nothing to report. */
export function nodeStatus(node) {
  const hasDuplicate = node.duplicates?.length > 0;
  if (node.state === "down") return { look: "bad", text: hasDuplicate ? "down, has a duplicate" : "down" };
  if (node.state === "rebooting") return { look: "busy", text: "rebooting" };
  if (node.state === "unresponsive") return { look: "bad", text: "unresponsive" };
  if (hasDuplicate) return { look: "busy", text: "has a duplicate" };
  if (node.state !== "ready" && node.runs_tasks !== false) return { look: "busy", text: "not connected yet" };
  const manager = node.manager;
  if (manager && !manager.is_reachable) return { look: "bad", text: "unreachable" };
  if (node.outage) return { look: "bad", text: node.outage };
  if (node.conflicts?.length) return { look: "bad", text: "network conflict" };
  if (node.path_problems?.length) return { look: "bad", text: node.is_isolated ? "isolated" : "degraded data paths" };
  if (node.is_disk_full) return { look: "bad", text: "disk full" };
  if (node.availability === "drain") return { look: "busy", text: "drained" };
  if (node.availability === "pause") return { look: "busy", text: "paused" };
  if (node.disk_alert) return { look: "busy", text: "low disk space" };
  if (manager?.role === "leader") return { look: "", text: "leader" };
  if (manager?.lag) return { look: "", text: `${manager.lag} entries behind` };
  return { look: "", text: "" };
}

/** Renders a node's status. */
export function nodeBadge(node) {
  const { look, text } = nodeStatus(node);
  return badge({ look: look || "good", words: text || "ready" });
}

/** Summarizes tasks by state: "4 running, 1 starting". */
export function summarizeTasks(tasks) {
  const counts = new Map();
  for (const { look } of tasks) counts.set(look, (counts.get(look) ?? 0) + 1);
  if (!counts.size) return "no tasks";
  return [...counts].map(([look, count]) => `${count} ${STATE_LABELS[look]}`).join(", ");
}
