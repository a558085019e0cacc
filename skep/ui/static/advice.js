// Problems and what to do about them. Where a command in the advice does something that the page can do, there
// is a button for it, which shows the effect first.

import { action, change, edit } from "./ask.js";
import { byName, el } from "./dom.js";
import { linkTo } from "./lists.js";

/** Commands as their title, their change, and the name of what comes after the thing's name. */
const CHANGES = [
  [/skep service rollback ([\w.-]+)/, "Roll back", "rollback"],
  [/skep service restart (?:-d )?([\w.-]+)/, "Restart", "restart-service"],
  [/skep stack rollback ([\w.-]+) --to (\d+)/, "Go back", "rollback-stack", "revision"],
  [/skep job run ([\w.-]+)/, "Run now", "start"],
  [/skep node update ([\w.-]+) --availability (active)/, "Use it again", "availability", "availability"],
];
const OUTPUT = /skep service logs ([\w.-]+)/;
const LOAD = /skep top --sort cpu/;
const LABEL = /node\.labels\.([\w.-]+) == ([^\s:,]+).*--label-add/;

/** A finding about the thing `ref`, with buttons for what the user `may` do with it, or with nodes. */
export function finding(live, { about, what, advice = "" }, may, ref) {
  const buttons = CHANGES.map(([command, title, name, more]) => {
    const found = command.exec(advice);
    const isOurs = found?.[1] === ref || (found && name === "availability");
    return isOurs ? action(may, title, name, () => change(title, name, { ref: found[1], [more]: found[2] })) : null;
  });
  const output = OUTPUT.exec(advice);
  if (output) buttons.push(output[1] === ref && may.includes("output") ? el("a", { href: "#output" }, "Its output") : linkTo("service", output[1], "Its output"));
  if (LOAD.test(advice)) buttons.push(linkTo("node", about.replace("node ", ""), "What runs there"));
  const label = LABEL.exec(advice);
  if (label) buttons.push(action(may, `Label a node ${label[1]}=${label[2]}`, "label", () => labelNode(live, label)));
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

function labelNode(live, [, key, value]) {
  const nodes = [...live.all("node").values()].filter((each) => each.runs_tasks !== false).map((each) => each.name);
  edit("Label a node", "label", { key, value }, [{ name: "ref", label: "Node", options: nodes.sort(byName) }]);
}
