// One node: its state, what it is, and its tasks.

import { action, change, edit } from "./ask.js";
import { LOOKS, inOrder } from "./cells.js";
import { curves } from "./curves.js";
import { age, clock, el, fill, say, size, table } from "./dom.js";
import { census, stateOf } from "./nodes.js";

export function node(main, live, ref) {
  const words = el("p", { class: "summary" });
  const facts = el("dl", { class: "facts" });
  const actions = el("div", { class: "buttons" });
  const tasks = el("tbody");
  const used = curves([["nodes", ref]]);
  fill(
    main,
    el("nav", { "aria-label": "Path" }, el("a", { href: "/nodes" }, "Nodes")),
    el("section", { class: "headline" }, el("h1", {}, ref), words, actions),
    el("section", {}, facts),
    used.element,
    el("section", {}, el("h2", {}, "Tasks"), table(["Task", "State", "Revision", "Since", "Message"], tasks)),
  );

  const availability = (text, value, more = {}) => action(live.me.may, text, "availability", () => change(text, "availability", { ref, availability: value, ...more }));
  const role = (text, value) => action(live.me.may, text, "role", () => change(text, "role", { ref, role: value }));

  function showActions(is, hasJobs) {
    const fields = [
      { name: "key", label: "Label" },
      { name: "value", label: "Value; without one, the label is removed" },
    ];
    const shown = [is.availability, is.is_manager, is.runs_tasks, hasJobs].join();
    if (actions.dataset.shown === shown) return;
    actions.dataset.shown = shown;
    const isActive = (is.availability ?? "active") === "active";
    fill(
      actions,
      is.runs_tasks === false ? null : isActive ? [availability("Drain", "drain"), availability("Pause", "pause")] : availability("Use it again", "active"),
      hasJobs ? availability("Stop its jobs", "drain", { job_deadline: 0 }) : null,
      action(live.me.may, "Label", "label", () => edit("Change the label", "label", { ref }, fields)),
      // Nodes of a local cluster keep their roles.
      is.address?.startsWith("127.") ? null : is.is_manager ? role("Demote", "worker") : role("Promote", "manager"),
    );
  }

  function update() {
    const is = live.named("node", ref);
    if (!is) {
      say(words, "There is no such node (any more)");
      return;
    }
    const held = inOrder(live.tasksOf("node", is.id).values());
    const atWork = is.jobs_end ? held.filter((each) => each.is_at_work) : [];
    showActions(is, atWork.length > 0);
    const jobs = atWork.length ? `waits for jobs until ${clock(is.jobs_end)}: ${atWork.map((each) => each.name).join(", ")}` : "";
    say(words, [stateOf(is).text || "ready", jobs, is.message, is.disk_alert, census(held)].filter(Boolean).join("  ·  "));
    const said = {
      Address: is.address,
      Duplicates: is.duplicates?.length ? `${is.duplicates.join(", ")}; resolve with "skep node accept-duplicate" or "skep node dismiss-duplicate"` : "",
      System: is.system,
      Engines: (is.engines ?? []).join(", "),
      Processors: is.cpus ? String(is.cpus) : "",
      Memory: is.memory_bytes ? size(is.memory_bytes) : "",
      Labels: Object.entries(is.labels ?? {}).map((each) => each.join("=")).join(", "),
      Manager: is.manager ? `${is.manager.role}${is.manager.lag ? `, ${is.manager.lag} entries behind` : ""}` : "",
    };
    fill(facts, Object.entries(said).filter((each) => each[1]).map(([name, text]) => el("div", {}, el("dt", {}, name), el("dd", {}, text))));
    fill(tasks, held.map((each) => row(live, each)));
  }
  update();
  const follow = (changes) => {
    if (changes.length) update();
  };
  follow.close = () => used.close();
  return follow;
}

function row(live, task) {
  const owner = live.all("service").get(task.service)?.name ?? task.service;
  return el(
    "tr",
    { data: { look: task.look } },
    el("th", { scope: "row" }, el("a", { href: `/service/${encodeURIComponent(owner)}` }, task.name)),
    el("td", {}, el("span", { class: `look ${task.look}` }, LOOKS[task.look])),
    el("td", {}, String(task.revision ?? 0)),
    el("td", {}, age(task.since ?? 0)),
    el("td", { class: "message" }, task.error ?? ""),
  );
}
