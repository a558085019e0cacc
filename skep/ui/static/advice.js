// Diagnostic findings and their remedies. See skep/ui/remedies.py.

import { el } from "./dom.js";
import { button } from "./forms.js";
import { linkTo } from "./page.js";

function link({ name, ref }, logsOf) {
  if (name === "usage") return linkTo("node", ref, "View node");
  return ref === logsOf ? el("a", { href: "#output" }, "View logs") : linkTo("service", ref, "View logs");
}

/** Renders a finding. `logsOf` is the service whose logs are on this page, if any. */
export function finding({ subject, message, advice, offers, links }, logsOf = "") {
  return el(
    "div",
    { class: "finding" },
    el("strong", {}, subject),
    el("p", {}, message),
    advice ? el("p", { class: "advice" }, advice) : null,
    el("div", { class: "buttons" }, offers.map((offer) => button(offer)), links.map((item) => link(item, logsOf))),
  );
}
