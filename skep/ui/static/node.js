// The node detail page: status, attributes, resource usage and tasks.

import { alertBox, nodeDownAlert, sentence } from "./advice.js";
import { STATE_LABELS, sortTasks } from "./cells.js";
import { charts } from "./charts.js";
import { age, clock, el, fill, refill, setText, size, table } from "./dom.js";
import { nodeBadge, nodeStatus, summarizeTasks } from "./nodes.js";
import { offerBar } from "./page.js";
import { abbreviate, shorten, usageMeters } from "./values.js";

export function node(main, live, ref) {
  const [health, status] = [el("span"), el("p", { class: "summary" })];
  const [alert, meters] = [el("section", { "aria-label": "Diagnosis" }), el("section", { class: "meters", "aria-label": "Current usage" })];
  const details = el("dl", { class: "facts" });
  const offers = offerBar("node-offers", { ref });
  let offeredFor = "";
  const tasks = el("tbody");
  const usage = charts([["nodes", ref]]);
  fill(
    main,
    el("nav", { "aria-label": "Breadcrumb" }, el("a", { href: "/nodes" }, "Nodes")),
    el("section", { class: "headline" }, el("div", { class: "heading" }, el("div", { class: "title" }, el("h1", {}, ref), health), offers.element), status),
    alert,
    meters,
    el("section", {}, details),
    el("section", {}, el("h2", {}, "Tasks"), table(["Task", "State", "Revision", "Since", "Message"], tasks)),
    usage.element,
  );

  function update() {
    const doc = live.named("node", ref);
    if (!doc) {
      setText(status, "Node not found");
      return;
    }
    const nodeTasks = sortTasks(live.tasksOf("node", doc.id).values());
    const runningJobs = doc.jobs_end ? nodeTasks.filter((task) => task.is_at_work) : [];
    const state = [doc.availability, doc.is_manager, doc.runs_tasks, runningJobs.length > 0].join();
    if (offeredFor && offeredFor !== state) offers.refresh();
    offeredFor = state;
    const jobs = runningJobs.length ? `waiting for jobs until ${clock(doc.jobs_end)}: ${runningJobs.map((task) => task.name).join(", ")}` : "";
    fill(health, nodeBadge(doc));
    setText(status, [summarizeTasks(nodeTasks), jobs, doc.state !== "down" && doc.message].filter(Boolean).join("  ·  "));
    const problems = [...(doc.outage_details ?? []), ...(doc.conflicts ?? []), ...(doc.path_problems ?? []), doc.disk_alert].filter(Boolean);
    refill(alert, doc.state === "down" ? nodeDownAlert(doc) : problems.map((text) => alertBox(nodeStatus(doc).look, sentence(text))));
    refill(meters, usageMeters(doc, live.all("node_usage").get(`${doc.id}/usage`)));
    usage.setCapacity({ cpu: doc.cpus, memory: doc.memory_bytes, disk: doc.disk_bytes });
    const attributes = {
      Address: doc.address,
      Duplicates: doc.duplicates?.length ? `${doc.duplicates.join(", ")}; resolve with "skep node resolve-duplicate --keep duplicate" or "skep node resolve-duplicate --keep original"` : "",
      System: doc.system,
      Engines: (doc.engines ?? []).join(", "),
      CPUs: doc.cpus ? String(doc.cpus) : "",
      Memory: doc.memory_bytes ? size(doc.memory_bytes) : "",
      Labels: Object.entries(doc.labels ?? {}).map((label) => label.join("=")).join(", "),
      Manager: doc.manager ? `${doc.manager.role}${doc.manager.lag ? `, ${doc.manager.lag} entries behind` : ""}` : "",
    };
    fill(details, Object.entries(attributes).filter((entry) => entry[1]).map(([name, text]) => el("div", {}, el("dt", {}, name), el("dd", {}, text))));
    fill(tasks, nodeTasks.map((task) => row(live, task)));
  }
  update();
  const follow = (changes) => {
    if (changes.length) update();
  };
  follow.close = () => {
    usage.close();
    offers.close();
  };
  return follow;
}

function row(live, task) {
  const owner = live.all("service").get(task.service)?.name ?? task.service;
  return el(
    "tr",
    { data: { look: task.look } },
    el("th", { scope: "row" }, el("a", { href: `/service/${encodeURIComponent(owner)}` }, shorten(task.name))),
    el("td", {}, el("span", { class: `look ${task.look}` }, STATE_LABELS[task.look])),
    el("td", {}, String(task.revision ?? 0)),
    el("td", {}, age(task.since ?? 0)),
    el("td", { class: "message" }, abbreviate(task.error ?? "")),
  );
}
