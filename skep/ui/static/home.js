// The overview: one sentence, the nodes with their tasks, the services, and the last hour.

import { draw, inOrder } from "./cells.js";
import { byName, counted, el, fill, say, size } from "./dom.js";
import { smallCurve } from "./curves.js";
import { ask, reader } from "./ask.js";
import { nodePicture } from "./map.js";
import { timeline } from "./timeline.js";

// Rows of more tasks than that show their number alone.
const STRIP_LIMIT = 60;
// So many services fit on a screen with all about them.
const FEW = 15;
const CURVES_MS = 30_000;

export function home(main, live) {
  const headline = el("h1");
  const summary = el("p", { class: "summary" });
  const nodes = nodePicture(live);
  const services = serviceTable(live, nodes.focus);
  const hour = timeline(live);
  fill(
    main,
    el("section", { class: "headline" }, headline, summary),
    el(
      "div",
      { class: "columns" },
      el("section", { class: "services", "aria-labelledby": "services-title" }, el("h2", { id: "services-title" }, "Services"), services.element),
      el(
        "div",
        { class: "right" },
        el("section", { class: "nodes", "aria-labelledby": "nodes-title" }, el("div", { class: "heading" }, el("h2", { id: "nodes-title" }, "Nodes"), el("a", { href: "/wall" }, "For a screen on the wall")), nodes.element),
        hour.element,
      ),
    ),
  );
  const update = (changes) => {
    main.classList.toggle("past", live.isPast);
    say(headline, sentence(live));
    say(summary, totals(live));
    nodes.update(changes);
    services.update(changes);
    hour.update(changes);
  };
  update(null);
  update.close = () => {
    main.classList.remove("past");
    services.close();
    hour.close();
  };
  return update;
}

/** How the cluster is, in one sentence. */
export function sentence(live) {
  const services = [...live.all("service").values()];
  const down = [...live.all("node").values()].filter((each) => each.state === "down");
  const bad = services.filter((each) => each.look === "bad");
  const busy = services.filter((each) => each.look === "busy");
  const parts = [];
  if (bad.length) parts.push(bad.length === 1 ? `${bad[0].name} needs attention` : `${bad.length} services need attention`);
  if (down.length) parts.push(down.length === 1 ? `${down[0].name} is down` : `${down.length} nodes are down`);
  if (!parts.length && busy.length) parts.push(busy.length === 1 ? `${busy[0].name} is changing` : `${busy.length} services are changing`);
  if (parts.length) return parts.join(", and ");
  if (!live.all("node").size) return "The managers don't answer";
  return services.length ? "Everything runs as specified" : "Nothing is deployed yet";
}

/** What the cluster has, in numbers. */
export function totals(live) {
  const workers = [...live.all("node").values()].filter((each) => each.runs_tasks !== false);
  const managers = [...live.all("node").values()].filter((each) => each.manager);
  const behind = managers.filter((each) => !each.manager.is_reachable);
  const leader = live.named("cluster", "cluster")?.leader;
  return [
    counted(workers.length, "node"),
    counted(live.all("service").size, "service"),
    counted([...live.all("service").values()].reduce((sum, each) => sum + (each.running ?? 0), 0), "running task"),
    leader ? `${leader} leads ${counted(managers.length, "manager")}` : "no manager leads",
    behind.length ? `${behind.map((each) => each.name).join(", ")} can't be reached` : null,
  ]
    .filter(Boolean)
    .join("  ·  ");
}

// ---------------------------------------------------------------------------------- services

const RANKS = { bad: 0, busy: 1, good: 2, "": 3 };

/**
 * All services, grouped by their stacks. With more than a few of them, each takes one line, and stacks that
 * are well are folded.
 */
function serviceTable(live, focus) {
  const table = el("table", { class: "list" });
  const head = el("thead", {}, el("tr", {}, ["Service", "Tasks", "Ports", "State"].map((each) => el("th", { scope: "col" }, each))));
  const wanted = el("input", { type: "search", placeholder: "Filter by name or stack", "aria-label": "Filter services by name or stack" });
  const isBad = el("input", { type: "checkbox" });
  const none = el("p", { class: "summary", hidden: true }, "No service fits.");
  const filter = el("form", { class: "filter" }, wanted, el("label", {}, isBad, " Only problems"));
  const element = el("div", { class: "page" }, filter, table, none);
  const rows = new Map();
  const groups = new Map();
  // The stacks that the user has folded or unfolded.
  const chosen = new Map();
  const use = curvesOf(rows);

  function update(changes) {
    const ids = new Set(changes === null ? [...live.all("service").keys(), ...rows.keys()] : []);
    for (const { kind, id, now, before } of changes ?? []) {
      if (kind === "service") ids.add(id);
      if (kind === "task") ids.add((now ?? before).service);
      if (kind === "service-figures") ids.add(id.split("/")[0]);
    }
    const isDense = live.all("service").size > FEW;
    let isMoved = changes === null || isDense !== table.classList.contains("dense");
    table.classList.toggle("dense", isDense);
    for (const id of ids) {
      const is = live.all("service").get(id);
      isMoved ||= !is || !rows.get(id)?.isAt(is);
      if (!is) {
        rows.delete(id);
        continue;
      }
      if (!rows.has(id)) rows.set(id, serviceRow(live, id, focus));
      rows.get(id).update(is, isDense);
    }
    if (isMoved) arrange();
  }

  /** Puts the rows that the filter lets through below their stacks, those with problems first. */
  function arrange() {
    const text = wanted.value.trim().toLowerCase();
    const fits = (row) => (!isBad.checked || row.rank < 2) && [row.name, row.stack, ...row.hosts].some((each) => each.toLowerCase().includes(text));
    const shown = [...rows.values()].filter(fits);
    const isFiltered = Boolean(text) || isBad.checked;
    const isDense = rows.size > FEW;
    const stacks = new Map();
    for (const row of shown) {
      const key = isDense ? row.stack : "";
      if (!stacks.has(key)) stacks.set(key, []);
      stacks.get(key).push(row);
    }
    const worst = (found) => Math.min(...found.map((each) => each.rank));
    const order = [...stacks].sort(([a, ofA], [b, ofB]) => worst(ofA) - worst(ofB) || byName(a, b));
    const bodies = order.map(([stack, found]) => {
      if (!groups.has(stack)) groups.set(stack, stackGroup(stack, () => chosen.set(stack, !groups.get(stack).isOpen), arrange));
      const group = groups.get(stack);
      const isOpen = !isDense || isFiltered || (chosen.get(stack) ?? (stacks.size === 1 || worst(found) < 2));
      group.show(found.sort((a, b) => a.rank - b.rank || byName(a.name, b.name)), isOpen, isDense);
      return group.element;
    });
    if ([head, ...bodies].some((each, place) => table.children[place] !== each) || table.children.length > bodies.length + 1) {
      fill(table, head, bodies);
    }
    none.hidden = shown.length > 0 || !rows.size;
    filter.hidden = rows.size <= 3 && !filter.contains(document.activeElement);
  }

  for (const type of ["input", "change"]) filter.addEventListener(type, arrange);
  filter.addEventListener("submit", (event) => event.preventDefault());
  return { element, update, close: use.close };
}

/** A stack with its services, which can be folded. */
function stackGroup(stack, choose, arrange) {
  const button = el("button", { type: "button", class: "fold", on: { click: () => (choose(), arrange()) } });
  const count = el("small");
  const title = el("tr", { class: "stack" }, el("th", { colspan: 4, scope: "rowgroup" }, button, " ", count));
  const element = el("tbody");
  const group = {
    element,
    isOpen: true,
    show(rows, isOpen, hasTitle) {
      group.isOpen = isOpen;
      say(button, `${isOpen ? "▾" : "▸"} ${stack || "no stack"}`);
      button.setAttribute("aria-expanded", String(isOpen));
      const bad = rows.filter((each) => each.rank === 0).length;
      say(count, [counted(rows.length, "service"), bad ? `${counted(bad, "problem")}` : ""].filter(Boolean).join(", "));
      const wanted = [...(hasTitle ? [title] : []), ...(isOpen ? rows.map((each) => each.element) : [])];
      if (wanted.length !== element.children.length || wanted.some((each, place) => element.children[place] !== each)) fill(element, wanted);
    },
  };
  return group;
}

/** Draws what each service's processors did in the last hour. */
function curvesOf(rows) {
  const reading = reader(
    () => ask("history", { of: "services", step: 120, measures: "cpu" }),
    ({ curves: found }) => {
      for (const row of rows.values()) row.draw(found[row.name]?.cpu);
      reading.again(CURVES_MS);
    },
    () => reading.again(CURVES_MS),
  );
  return { close: () => reading.close() };
}

function serviceRow(live, id, focus) {
  const name = el("a", { class: "service-name" });
  const count = el("span", { class: "count" });
  const canvas = el("canvas", { "aria-hidden": "true" });
  const uses = el("small", { class: "uses" });
  const curve = smallCurve();
  const ports = el("span");
  const traffic = el("small", { class: "traffic" });
  const words = el("span", { class: "words" });
  const progress = el("progress", { hidden: true });
  const element = el(
    "tr",
    { on: { mouseenter: () => focus(id), mouseleave: () => focus(""), focusin: () => focus(id), focusout: () => focus("") } },
    el("th", { scope: "row" }, el("span", { class: "swatch", "aria-hidden": "true" }), name, uses, curve.element),
    el("td", { class: "tasks" }, count, canvas),
    el("td", { class: "ports" }, ports, traffic),
    el("td", { class: "state" }, words, progress),
  );
  const row = {
    element,
    rank: 0,
    name: "",
    stack: "",
    hosts: [],
    draw: curve.show,
    /** Whether its place among the others is still right. */
    isAt: (is) => row.rank === (RANKS[is.look] ?? 3) && row.name === is.name && row.stack === (is.stack ?? ""),
    update(is, isDense) {
      row.rank = RANKS[is.look] ?? 3;
      row.name = is.name;
      row.stack = is.stack ?? "";
      row.hosts = is.hosts ?? [];
      element.dataset.look = is.look;
      element.dataset.colour = is.colour ?? 0;
      say(name, is.name);
      name.setAttribute("href", `/service/${encodeURIComponent(is.name)}`);
      say(count, `${is.running ?? 0}/${is.desired ?? 0}`);
      say(words, is.words);
      showProgress(progress, is.update);
      showPorts(live, ports, is);
      const has = live.all("service-figures").get(`${id}/figures`);
      say(uses, has?.memory ? `${(has.cpu ?? 0).toFixed(1)} CPU, ${size(has.memory)}` : "");
      say(traffic, has && is.ports?.length ? trafficOf(has) : "");
      traffic.classList.toggle("bad", Boolean(has?.errors));
      // One line has no room for them.
      const tasks = isDense ? [] : inOrder(live.tasksOf("service", id).values());
      canvas.hidden = isDense || tasks.length > STRIP_LIMIT;
      if (!canvas.hidden) {
        const isOld = (task) => Boolean(is.update) && (task.revision ?? 0) !== (is.task_revision ?? 1);
        const width = Math.min(12, Math.max(1, tasks.length)) * 12 + 8;
        draw(canvas, tasks, { width, radius: 6.5, colourOf: () => is.colour ?? 0, isOld });
      }
    },
  };
  return row;
}

/** Formats the rates of total and failed connections to a service's published ports. */
function trafficOf({ connections = 0, errors = 0 }) {
  const parts = [`${connections}/s`];
  if (errors) parts.push(`${errors}/s fail`);
  return parts.join(", ");
}

function showProgress(progress, update) {
  progress.hidden = !update?.total;
  if (!update?.total) return;
  progress.max = update.total;
  progress.value = update.done ?? 0;
  progress.setAttribute("aria-label", `${update.done ?? 0} of ${update.total} slots are updated`);
  progress.title = `${update.done ?? 0} of ${update.total} slots`;
}

/** Published ports, as links to a node where one answers, and host names. */
function showPorts(live, cell, is) {
  const hosts = is.hosts ?? [];
  const text = [doorOf(live), ...hosts, ...(is.ports ?? []).map((port) => port.published ?? 0)].join();
  if (cell.dataset.shown === text) return;
  cell.dataset.shown = text;
  fill(cell, portLinks(live, is), hosts.map((each) => el("span", {}, each)));
}

/** The node by which the page leads to published ports. */
function doorOf(live) {
  const node = [...live.all("node").values()].find((each) => each.runs_tasks !== false && each.state === "ready");
  return node?.address?.includes(":") ? `[${node.address}]` : node?.address;
}

/** A service's published ports, as links where a browser can open them. */
export function portLinks(live, is) {
  const host = doorOf(live);
  return (is.ports ?? []).map((port) => {
    if (!port.published) return el("span", {}, "…");
    const shown = port.protocol && port.protocol !== "tcp" ? `${port.published}/${port.protocol}` : String(port.published);
    if (!host || port.is_host || shown !== String(port.published)) return el("span", {}, shown);
    return el("a", { href: `http://${host}:${port.published}/`, target: "_blank", rel: "noreferrer" }, shown);
  });
}
