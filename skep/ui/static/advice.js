// Diagnostic findings and suggested fixes. A fix that the UI can apply gets a button, which shows its plan
// first.

import { action, change, edit } from "./forms.js";
import { byName, el } from "./dom.js";
import { linkTo } from "./page.js";

/** Button labels by action name. */
const TITLES = {
  rollback: "Roll back",
  "restart-service": "Restart",
  "rollback-stack": "Roll back",
  promote: "Promote",
  abort: "Abort",
  start: "Run now",
  availability: "Activate",
};

/** Returns the button or link for a finding's suggested action, or null if there is none. */
function control(live, { name, ref: target, arguments: pairs }, may, ref) {
  const args = Object.fromEntries(pairs);
  if (name === "logs") return target === ref && may.includes("output") ? el("a", { href: "#output" }, "View logs") : linkTo("service", target, "View logs");
  if (name === "usage") return linkTo("node", target, "View node");
  if (name === "label") return action(may, `Label a node ${args.key}=${args.value}`, name, () => labelNode(live, args));
  if (target !== ref && name !== "availability") return null;
  return action(may, TITLES[name], name, () => change(TITLES[name], name, { ref: target, ...args }));
}

/** Renders a finding about `ref`, with a button for each suggested action that is listed in `may`. */
export function finding(live, { subject, message, advice = "", actions = [] }, may, ref) {
  const buttons = actions.map((suggested) => control(live, suggested, may, ref));
  const available = buttons.filter(Boolean);
  return el(
    "div",
    { class: "finding" },
    el("strong", {}, subject),
    el("p", {}, message),
    advice ? el("p", { class: "advice" }, advice) : null,
    available.length ? el("div", { class: "buttons" }, available) : null,
  );
}

function labelNode(live, { key, value }) {
  const nodes = [...live.all("node").values()].filter((node) => node.runs_tasks !== false).map((node) => node.name);
  edit("Label a node", "label", { key, value }, [{ name: "ref", label: "Node", options: nodes.sort(byName) }]);
}
