// The overview's checklist for a new cluster. A dismissal is stored in the browser.

import { el, focusHeading } from "./dom.js";
import { buttons } from "./forms.js";
import { poll } from "./page.js";

function renderStep({ title, problem, page, offers }) {
  return el(
    "li",
    { class: problem ? null : "done" },
    el("div", {}, el("a", { href: page }, title), el("small", {}, problem ? `${problem[0].toUpperCase()}${problem.slice(1)}.` : "Done")),
    buttons(offers) ?? (problem ? el("a", { href: page }, `Go to ${page.slice(1)}`) : null),
  );
}

/** Returns {element, close}. The element is hidden unless the user is an admin and steps remain. */
export function setupChecklist(live) {
  const element = el("section", { class: "card setup", "aria-label": "Cluster setup", hidden: true });
  if (live.me.role !== "admin") return { element, close() {} };
  const loader = poll(element, "setup", {}, ({ cluster, steps }) => {
    const key = `skep-setup-dismissed-${cluster}`;
    const done = steps.filter((step) => !step.problem).length;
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
    return [
      el("div", { class: "heading" }, el("h2", {}, `Finish setting up this cluster (${done} of ${steps.length} done)`), el("button", { class: "small", on: { click: dismiss } }, "Dismiss")),
      el("ol", {}, steps.map(renderStep)),
    ];
  });
  return { element, close: loader.close };
}
