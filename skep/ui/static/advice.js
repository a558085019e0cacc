// Problems and what to do about them. Where a command in the advice does something that the page can do, there
// is a button for it, which shows the effect first.

import { action, change, edit } from "./ask.js";
import { byName, el } from "./dom.js";
import { linkTo } from "./lists.js";

/** The button titles for actions that are changes, by the name of the change. */
const TITLES = {
  rollback: "Roll back",
  "restart-service": "Restart",
  "rollback-stack": "Go back",
  start: "Run now",
  availability: "Use it again",
};

/** Returns the button or link for an action of a finding about `ref`, or null. */
function control(live, { name, ref: target, arguments: pairs }, may, ref) {
  const args = Object.fromEntries(pairs);
  if (name === "logs") return target === ref && may.includes("output") ? el("a", { href: "#output" }, "Its output") : linkTo("service", target, "Its output");
  if (name === "usage") return linkTo("node", target, "What runs there");
  if (name === "label") return action(may, `Label a node ${args.key}=${args.value}`, name, () => labelNode(live, args));
  if (target !== ref && name !== "availability") return null;
  return action(may, TITLES[name], name, () => change(TITLES[name], name, { ref: target, ...args }));
}

/** A finding about the thing `ref`, with buttons for what the user `may` do with it, or with nodes. */
export function finding(live, { about, what, advice = "", actions = [] }, may, ref) {
  const buttons = actions.map((suggested) => control(live, suggested, may, ref));
  const shown = buttons.filter(Boolean);
  return el(
    "div",
    { class: "finding" },
    el("strong", {}, about),
    el("p", {}, what),
    advice ? el("p", { class: "advice" }, advice) : null,
    shown.length ? el("div", { class: "buttons" }, shown) : null,
  );
}

function labelNode(live, { key, value }) {
  const nodes = [...live.all("node").values()].filter((each) => each.runs_tasks !== false).map((each) => each.name);
  edit("Label a node", "label", { key, value }, [{ name: "ref", label: "Node", options: nodes.sort(byName) }]);
}
