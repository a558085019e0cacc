// A page's diagnosis: one sentence and its remedy, with the details on request. See skep/ui/diagnosis.py.

import { el } from "./dom.js";
import { button } from "./forms.js";
import { linkTo } from "./page.js";
import { abbreviate } from "./values.js";

// The page's header counts the rest.
export const MAX_ALERTS = 2;

/** Returns a text as a sentence. A name at its start, such as "shop_web" or "web.1:", keeps its case. */
export const sentence = (text) => `${/^[a-z]+[ ,]/.test(text) ? text[0].toUpperCase() : text[0]}${text.slice(1)}.`;

function renderLink({ name, ref }, failedRevision) {
  if (name === "usage") return el("a", { class: "button", href: `/node/${encodeURIComponent(ref)}` }, "View node");
  const path = `/service/${encodeURIComponent(ref)}`;
  if (failedRevision) return el("a", { class: "button", href: `${path}?revision=${failedRevision}#output` }, "View logs");
  return el("a", { class: "button", href: path === location.pathname ? "#output" : `${path}#output` }, "View logs");
}

/** Renders the whole diagnosis, collapsed. */
export function findingList(findings) {
  const item = ({ subject, message, advice }) => el("li", {}, el("strong", {}, subject), " ", abbreviate(message), advice ? el("p", { class: "advice" }, abbreviate(advice)) : null);
  return findings.length ? el("details", { class: "findings" }, el("summary", {}, "Details"), el("ul", {}, findings.map(item))) : null;
}

/** Renders a problem with its remedy and its controls. `look` is "bad" if something is down. */
export function alertBox(look, message, remedy, ...rest) {
  return el("div", { class: look === "bad" ? "alert bad" : "alert" }, el("p", { class: "cause" }, message), remedy ? el("p", {}, remedy) : null, rest);
}

/** Renders the diagnosis in the details of a live stack or service, or null if nothing is wrong or slow. */
export function diagnosis(doc, { alert, findings, last_release: lastRelease, can_read_logs: canReadLogs }) {
  if (!alert) return null;
  const { message, remedy, offers, links, is_about_release: isAboutRelease } = alert;
  const readable = links.filter(({ name }) => name !== "logs" || canReadLogs);
  return alertBox(
    doc?.look,
    abbreviate(message.startsWith(doc?.name) ? `${message}.` : sentence(message)),
    remedy && abbreviate(sentence(remedy)),
    el("div", { class: "buttons" }, offers.map((offer) => button(offer)), readable.map((link) => renderLink(link, isAboutRelease && lastRelease))),
    findingList(findings),
  );
}

/** Renders the problem of a node that is down. */
export function nodeDownAlert({ name }, isLinked = false) {
  return alertBox(
    "bad",
    [isLinked ? linkTo("node", name) : name, " is down."],
    ["Start the machine or its agent. If it is gone for good, recover its ", el("a", { href: "/volumes" }, "volumes"), ", and run ", el("code", {}, `skep node rm ${name}`), "."],
  );
}

/** Renders the problems of the first few nodes that are down. */
export function nodeDownAlerts(live) {
  const down = [...live.all("node").values()].filter((node) => node.state === "down");
  return down.slice(0, MAX_ALERTS).map((node) => nodeDownAlert(node, true));
}
