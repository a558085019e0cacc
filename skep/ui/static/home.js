// The overview page: a health summary, nodes with their tasks, services, and the event timeline.

import { MAX_ALERTS, alertBox, nodeDownAlerts } from "./advice.js";
import { draw, sortTasks } from "./cells.js";
import { byName, pluralize, el, fill, refill, setText, size } from "./dom.js";
import { sparkline } from "./charts.js";
import { query, createLoader } from "./api.js";
import { gitOverview, isNews } from "./git.js";
import { nodeView } from "./map.js";
import { linkTo, offerBar } from "./page.js";
import { setupChecklist } from "./setup.js";
import { timeline } from "./timeline.js";
import { abbreviate } from "./values.js";

// Services with more tasks than this show only a count.
const STRIP_LIMIT = 60;
// With more services than this, the table switches to compact rows.
const COMPACT_THRESHOLD = 15;
const SPARKLINE_REFRESH_MS = 30_000;

export function home(main, live) {
  const headline = el("h1");
  const summary = el("p", { class: "summary" });
  const alerts = el("section", { "aria-label": "Problems" });
  const nodes = nodeView(live);
  const services = serviceTable(live, nodes.focus);
  const events = timeline(live);
  const offers = offerBar("offers", { page: "nodes" });
  const deployOffers = offerBar("offers", { page: "stacks" });
  const git = gitOverview(live);
  const setup = setupChecklist(live);
  fill(
    main,
    el("section", { class: "headline" }, headline, summary),
    alerts,
    el(
      "div",
      { class: "columns" },
      el("section", { class: "services", "aria-labelledby": "services-title" }, el("div", { class: "heading" }, el("h2", { id: "services-title" }, "Services"), deployOffers.element), services.element),
      el(
        "div",
        { class: "right" },
        el("section", { class: "nodes", "aria-labelledby": "nodes-title" }, el("div", { class: "heading" }, el("h2", { id: "nodes-title" }, "Nodes"), el("a", { href: "/wall" }, "Wall display")), nodes.element, offers.element),
        events.element,
      ),
    ),
    git.element,
    setup.element,
  );
  const update = (batch) => {
    // Each stack is polled every minute, and this page does not show when.
    const changes = batch && batch.filter((change) => change.kind !== "git" || isNews(change));
    if (batch?.length && !changes.length) return;
    if (changes === null || changes.some(({ kind }) => kind === "git")) git.update();
    main.classList.toggle("past", live.isPast);
    setText(headline, healthSummary(live));
    setText(summary, totals(live));
    if (changes === null || changes.some(({ kind }) => kind === "node" || kind === "stack")) refill(alerts, renderAlerts(live));
    nodes.update(changes);
    services.update(changes);
    events.update(changes);
  };
  update(null);
  update.close = () => {
    main.classList.remove("past");
    setup.close();
    services.close();
    events.close();
    offers.close();
    deployOffers.close();
  };
  return update;
}

/** Renders the first few nodes that are down, and the first few stacks that need attention. */
function renderAlerts(live) {
  const stacks = [...live.all("stack").values()].filter((stack) => stack.look === "bad" || stack.is_rolled_back);
  const stackAlert = ({ name, look }) =>
    alertBox(look, look === "bad" ? `Stack ${name} needs attention.` : `The latest release of ${name} failed.`, linkTo("stack", name, "See the cause and how to fix it"));
  return [nodeDownAlerts(live), stacks.slice(0, MAX_ALERTS).map(stackAlert)];
}

/** Returns a one-sentence summary of the cluster's health. */
export const healthSummary = (live) => rateHealth(live)[1];

/** Returns the severity of the cluster's health, and a one-sentence summary. */
export function rateHealth(live) {
  const services = [...live.all("service").values()];
  const down = [...live.all("node").values()].filter((node) => node.state === "down");
  const bad = services.filter((service) => service.look === "bad");
  const busy = services.filter((service) => ["busy", "warning"].includes(service.look));
  const parts = [];
  if (bad.length) parts.push(bad.length === 1 ? `${bad[0].name} needs attention` : `${bad.length} services need attention`);
  if (down.length) parts.push(down.length === 1 ? `${down[0].name} is down` : `${down.length} nodes are down`);
  const stuck = [...live.all("git").values()].filter((git) => git.look === "bad");
  if (stuck.length) parts.push(stuck.length === 1 ? `${stuck[0].name} is not keeping up with Git` : `${stuck.length} stacks are not keeping up with Git`);
  if (parts.length) return ["bad", parts.join(" and ")];
  if (!live.all("node").size) return ["bad", "Managers are not responding"];
  const stacks = [...live.all("stack").values()];
  const [releasing, failed] = [stacks.filter((stack) => stack.is_releasing), stacks.filter((stack) => stack.is_rolled_back)];
  if (releasing.length) return ["busy", releasing.length === 1 ? `${releasing[0].name} is updating` : `${releasing.length} stacks are updating`];
  if (failed.length) return ["warning", failed.length === 1 ? `A release of ${failed[0].name} was rolled back` : `${failed.length} releases were rolled back`];
  if (busy.length === 1 && busy[0].look === "warning") return ["warning", `A release of ${busy[0].name} was rolled back`];
  if (busy.length) return ["busy", busy.length === 1 ? `${busy[0].name} is converging` : `${busy.length} services are converging`];
  return services.length ? ["good", "All services are healthy"] : ["", "No services deployed"];
}

/** Returns a line with the cluster's node, service and task counts and its leader. */
export function totals(live) {
  const managers = [...live.all("node").values()].filter((node) => node.manager);
  const unreachable = managers.filter((node) => !node.manager.is_reachable);
  const leader = live.named("cluster", "cluster")?.leader;
  return [
    pluralize(live.all("node").size, "node"),
    pluralize(live.all("service").size, "service"),
    pluralize([...live.all("service").values()].reduce((sum, service) => sum + (service.running ?? 0), 0), "running task"),
    leader ? `${pluralize(managers.length, "manager")} (leader: ${leader})` : "no leader",
    unreachable.length ? `${unreachable.map((node) => node.name).join(", ")} unreachable` : null,
  ]
    .filter(Boolean)
    .join("  ·  ");
}

// ---------------------------------------------------------------------------------- services

const RANKS = { bad: 0, warning: 1, busy: 1, good: 2, "": 3 };

/** Creates the service table. Services are grouped by stack, and in compact mode, healthy stacks are collapsed. */
function serviceTable(live, focus) {
  const table = el("table", { class: "list" });
  const head = el("thead", {}, el("tr", {}, ["Service", "Tasks", "Ports", "State"].map((header) => el("th", { scope: "col" }, header))));
  const filterInput = el("input", { type: "search", placeholder: "Filter by name or stack", "aria-label": "Filter services by name or stack" });
  const onlyProblems = el("input", { type: "checkbox" });
  const emptyMessage = el("p", { class: "summary", hidden: true }, "No matching services.");
  const filter = el("form", { class: "filter" }, filterInput, el("label", {}, onlyProblems, " Only problems"));
  const element = el("div", { class: "page" }, filter, table, emptyMessage);
  const rows = new Map();
  const groups = new Map();
  // Stacks that the user has expanded or collapsed.
  const expanded = new Map();
  const sparklines = loadSparklines(rows);

  function update(changes) {
    const ids = new Set(changes === null ? [...live.all("service").keys(), ...rows.keys()] : []);
    for (const { kind, id, now, before } of changes ?? []) {
      if (kind === "service") ids.add(id);
      if (kind === "task") ids.add((now ?? before).service);
      if (kind === "service_usage") ids.add(id.split("/")[0]);
    }
    const isDense = live.all("service").size > COMPACT_THRESHOLD;
    let isMoved = changes === null || isDense !== table.classList.contains("dense");
    table.classList.toggle("dense", isDense);
    for (const id of ids) {
      const service = live.all("service").get(id);
      isMoved ||= !service || !rows.get(id)?.isInPosition(service);
      if (!service) {
        rows.delete(id);
        continue;
      }
      if (!rows.has(id)) rows.set(id, serviceRow(live, id, focus));
      rows.get(id).update(service, isDense);
    }
    if (isMoved) arrange();
  }

  /** Filters the rows and groups them by stack, with failing services first. */
  function arrange() {
    const text = filterInput.value.trim().toLowerCase();
    const matches = (row) => (!onlyProblems.checked || row.rank < 2) && [row.name, row.stack, ...row.hosts].some((field) => field.toLowerCase().includes(text));
    const shown = [...rows.values()].filter(matches);
    const isFiltered = Boolean(text) || onlyProblems.checked;
    const isDense = rows.size > COMPACT_THRESHOLD;
    const stacks = new Map();
    for (const row of shown) {
      if (!stacks.has(row.stack)) stacks.set(row.stack, []);
      stacks.get(row.stack).push(row);
    }
    const worst = (stackRows) => Math.min(...stackRows.map((row) => row.rank));
    const order = [...stacks].sort(([a, rowsA], [b, rowsB]) => worst(rowsA) - worst(rowsB) || !a - !b || byName(a, b));
    const bodies = order.map(([stack, stackRows]) => {
      if (!groups.has(stack)) groups.set(stack, stackGroup(stack, () => expanded.set(stack, !groups.get(stack).isOpen), arrange));
      const group = groups.get(stack);
      const isOpen = !isDense || isFiltered || (expanded.get(stack) ?? (stacks.size === 1 || worst(stackRows) < 2));
      group.show(stackRows.sort((a, b) => a.rank - b.rank || byName(a.name, b.name)), isOpen, isDense);
      return group.element;
    });
    if ([head, ...bodies].some((child, index) => table.children[index] !== child) || table.children.length > bodies.length + 1) {
      fill(table, head, bodies);
    }
    emptyMessage.hidden = shown.length > 0 || !rows.size;
    filter.hidden = rows.size <= 3 && !filter.contains(document.activeElement);
  }

  for (const type of ["input", "change"]) filter.addEventListener(type, arrange);
  filter.addEventListener("submit", (event) => event.preventDefault());
  return { element, update, close: sparklines.close };
}

/** Creates a collapsible group of rows for one stack. */
function stackGroup(stack, toggle, arrange) {
  const button = el("button", { type: "button", class: "fold", "aria-label": `Services of ${stack || "no stack"}`, on: { click: () => (toggle(), arrange()) } });
  const count = el("small");
  const title = el("tr", { class: "stack" }, el("th", { colspan: 4, scope: "rowgroup" }, button, linkTo("stack", stack) || "No stack", " ", count));
  const element = el("tbody");
  const group = {
    element,
    isOpen: true,
    show(rows, isOpen, canCollapse) {
      group.isOpen = isOpen;
      button.hidden = !canCollapse;
      setText(button, isOpen ? "▾" : "▸");
      button.setAttribute("aria-expanded", String(isOpen));
      const bad = rows.filter((row) => row.rank === 0).length;
      setText(count, [pluralize(rows.length, "service"), bad ? `${pluralize(bad, "problem")}` : ""].filter(Boolean).join(", "));
      const children = [title, ...(isOpen ? rows.map((row) => row.element) : [])];
      if (children.length !== element.children.length || children.some((child, index) => element.children[index] !== child)) fill(element, children);
    },
  };
  return group;
}

/** Keeps each row's sparkline updated with the last hour of CPU usage. */
function loadSparklines(rows) {
  const loader = createLoader(
    () => query("history", { of: "services", step: 120, measures: "cpu" }),
    ({ series }) => {
      for (const row of rows.values()) row.draw(series[row.name]?.cpu);
      loader.refresh(SPARKLINE_REFRESH_MS);
    },
    () => loader.refresh(SPARKLINE_REFRESH_MS),
  );
  return { close: () => loader.close() };
}

function serviceRow(live, id, focus) {
  const name = el("a", { class: "service-name" });
  const count = el("span", { class: "count" });
  const canvas = el("canvas", { "aria-hidden": "true" });
  const usageText = el("small", { class: "uses" });
  const curve = sparkline();
  const ports = el("span");
  const traffic = el("small", { class: "traffic" });
  const status = el("span", { class: "words" });
  const progress = el("progress", { hidden: true });
  const imageMark = el("small", { class: "image-mark" });
  const element = el(
    "tr",
    { on: { mouseenter: () => focus(id), mouseleave: () => focus(""), focusin: () => focus(id), focusout: () => focus("") } },
    el("th", { scope: "row" }, el("span", { class: "swatch", "aria-hidden": "true" }), name, usageText, curve.element),
    el("td", { class: "tasks" }, count, canvas),
    el("td", { class: "ports" }, ports, traffic),
    el("td", { class: "state" }, status, imageMark, progress),
  );
  const row = {
    element,
    rank: 0,
    name: "",
    stack: "",
    hosts: [],
    draw: curve.show,
    /** Returns whether the row's sort position is still valid. */
    isInPosition: (service) => row.rank === (RANKS[service.look] ?? 3) && row.name === service.name && row.stack === (service.stack ?? ""),
    update(service, isDense) {
      row.rank = RANKS[service.look] ?? 3;
      row.name = service.name;
      row.stack = service.stack ?? "";
      row.hosts = service.hosts ?? [];
      element.dataset.look = service.look;
      element.dataset.colour = service.colour ?? 0;
      setText(name, service.name);
      name.setAttribute("href", `/service/${encodeURIComponent(service.name)}`);
      setText(count, service.count);
      refill(status, abbreviate(service.words));
      status.title = service.words;
      setText(imageMark, service.image_mark ?? "");
      imageMark.hidden = !service.image_mark;
      imageMark.classList.toggle("outdated", service.image_state === "outdated");
      imageMark.title = service.image_details ?? "";
      showProgress(progress, service.update);
      showPorts(live, ports, service);
      const usage = live.all("service_usage").get(`${id}/usage`);
      setText(usageText, usage?.memory && service.running ? `${(usage.cpu ?? 0).toFixed(1)} CPU, ${size(usage.memory)}` : "");
      setText(traffic, usage && service.ports?.length ? formatTraffic(usage) : "");
      traffic.classList.toggle("bad", Boolean(usage?.errors));
      // Compact rows have no space for task cells.
      const tasks = isDense ? [] : sortTasks(live.tasksOf("service", id).values());
      canvas.hidden = isDense || tasks.length > STRIP_LIMIT;
      if (!canvas.hidden) {
        const isOld = (task) => Boolean(service.update) && (task.revision ?? 0) !== (service.task_revision ?? 1);
        const width = Math.min(12, Math.max(1, tasks.length)) * 12 + 8;
        draw(canvas, tasks, { width, radius: 6.5, colorOf: () => service.colour ?? 0, isOld });
      }
    },
  };
  return row;
}

/** Formats the rates of total and failed connections to a service's published ports. */
function formatTraffic({ connections = 0, errors = 0 }) {
  const parts = [`${connections} conn/s`];
  if (errors) parts.push(`${errors}/s failed`);
  return parts.join(", ");
}

function showProgress(progress, update) {
  progress.hidden = !update?.total;
  if (!update?.total) return;
  progress.max = update.total;
  progress.value = update.done ?? 0;
  progress.setAttribute("aria-label", `${update.done ?? 0} of ${update.total} slots updated`);
  progress.title = `${update.done ?? 0} of ${update.total} slots`;
}

/** Renders a service's published ports and hostnames. */
function showPorts(live, cell, service) {
  const hosts = service.hosts ?? [];
  const text = [linkHost(live), ...hosts, ...(service.ports ?? []).map((port) => port.published ?? 0)].join();
  if (cell.dataset.shown === text) return;
  cell.dataset.shown = text;
  fill(cell, portLinks(live, service), hosts.map((host) => el("span", {}, host)));
}

/** Returns the address of a ready node to use in links to published ports. */
function linkHost(live) {
  const node = [...live.all("node").values()].find((node) => node.runs_tasks !== false && node.state === "ready");
  return node?.address?.includes(":") ? `[${node.address}]` : node?.address;
}

/** Renders a service's published ports, as links if a browser can open them. */
export function portLinks(live, service) {
  const host = linkHost(live);
  return (service.ports ?? []).map((port) => {
    if (!port.published) return el("span", {}, "…");
    const shown = port.protocol && port.protocol !== "tcp" ? `${port.published}/${port.protocol}` : String(port.published);
    if (!host || port.is_host || shown !== String(port.published)) return el("span", {}, shown);
    return el("a", { href: `http://${host}:${port.published}/`, target: "_blank", rel: "noreferrer" }, shown);
  });
}
