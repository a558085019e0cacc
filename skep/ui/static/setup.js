// The overview's production checklist, whose dismissal is stored in the browser, and the failover estimate.

import { sentence } from "./advice.js";
import { el, focusHeading } from "./dom.js";
import { buttons } from "./forms.js";
import { dataTable, linkTo, poll } from "./page.js";

// Each estimate takes the leader's time.
const FAILOVER_INTERVAL_MS = 15_000;
const RESULTS = { passed: "Passed", failed: "Failed", unknown: "Unknown" };

function renderStep({ title, result, message, command, page, offers }) {
  return el(
    "li",
    { class: result },
    el("div", {}, el("a", { href: page }, title), el("small", {}, `${RESULTS[result]}: ${message}.`)),
    buttons(offers) ?? (command ? el("code", {}, command) : null),
  );
}

/** Returns {element, close}. The element is hidden unless the user is an admin and a check has not passed. */
export function setupChecklist(live) {
  const element = el("section", { class: "card setup", "aria-label": "Production checklist", hidden: true });
  if (live.me.role !== "admin") return { element, close() {} };
  const loader = poll(element, "setup", {}, ({ cluster, steps }) => {
    const key = `skep-setup-dismissed-${cluster}`;
    const done = steps.filter((step) => step.result === "passed").length;
    element.hidden = done === steps.length || localStorage.getItem(key) !== null;
    if (element.hidden) {
      loader.close();
      return null;
    }
    const dismiss = () => {
      localStorage.setItem(key, "true");
      element.hidden = true;
      focusHeading(document.getElementById("main"));
    };
    return el(
      "details",
      {},
      el("summary", {}, el("h2", {}, `Production checklist (${done} of ${steps.length} passed)`)),
      el("ol", {}, steps.map(renderStep)),
      el("button", { class: "small", on: { click: dismiss } }, "Dismiss"),
    );
  });
  return { element, close: loader.close };
}

/** Returns {element, close} for what the loss of each node would stop. It is hidden unless the user is an admin. */
export function failoverEstimate(live) {
  const element = el("section", { class: "failover", "aria-label": "Failover", hidden: live.me.role !== "admin" });
  if (element.hidden) return { element, close() {} };
  const render = ({ rows, remedies, notes }) => [
    el("h2", {}, "If a node is lost"),
    rows.length ? dataTable(["Node", "Stops", "Downtime", "Cause"], rows.map(([node, ...cells]) => [linkTo("node", node), ...cells])) : null,
    remedies.length ? el("ul", { "aria-label": "Remedies" }, remedies.map((text) => el("li", {}, sentence(text)))) : null,
    notes.map((text) => el("p", { class: "summary" }, sentence(text))),
  ];
  return { element, close: poll(element, "failover", {}, render, FAILOVER_INTERVAL_MS).close };
}
