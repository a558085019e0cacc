// Diagnostic findings and their remedies. See skep/ui/details.py.

import { el } from "./dom.js";
import { button } from "./forms.js";
import { linkTo } from "./page.js";

function link({ name, ref }, logsOf) {
  if (name === "usage") return linkTo("node", ref, "View node");
  return ref === logsOf ? el("a", { href: "#output" }, "View logs") : linkTo("service", ref, "View logs");
}

/** Renders a finding. `logsOf` is the service whose logs are on this page, if any. */
export function finding({ subject, message, advice, offers, links }, logsOf = "") {
  const controls = [...offers.map((offer) => button(offer)), ...links.map((item) => link(item, logsOf))].filter(Boolean);
  // Advice that only lists commands is collapsed if each of them has a control.
  const steps = advice ? advice.split("; ") : [];
  const isCollapsed = advice && steps.length <= controls.length && steps.every((step) => /(^|: )skep /.test(step));
  return el(
    "div",
    { class: "finding" },
    el("strong", {}, subject),
    el("p", {}, message),
    advice && !isCollapsed ? el("p", { class: "advice" }, advice) : null,
    el("div", { class: "buttons" }, controls),
    isCollapsed ? el("details", { class: "advice" }, el("summary", {}, "In a terminal"), advice) : null,
  );
}
