// The overview's production checklist. A dismissal is stored in the browser.

import { el, focusHeading } from "./dom.js";
import { buttons } from "./forms.js";
import { poll } from "./page.js";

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
    return [
      el("div", { class: "heading" }, el("h2", {}, `Production checklist (${done} of ${steps.length} passed)`), el("button", { class: "small", on: { click: dismiss } }, "Dismiss")),
      el("ol", {}, steps.map(renderStep)),
    ];
  });
  return { element, close: loader.close };
}
