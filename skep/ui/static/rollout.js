// A release in progress: one row for each service, and one set of actions. See skep/ui/rollouts.py.

import { findingList } from "./advice.js";
import { age, el } from "./dom.js";
import { buttons } from "./forms.js";
import { linkTo } from "./page.js";

const TITLES = { updating: "Releasing", paused: "Paused:", rollback_started: "Rolling back", rollback_paused: "Rollback paused:" };

/** Returns a release's number and its commit's subject, or else what it changes. */
export const releaseName = ({ number, message, what }) => `#${number} ${message || what}`;

function serviceRow(live, name, wait) {
  const service = live.named("service", name);
  const total = service?.desired ?? 0;
  const done = wait || !service ? 0 : Math.min(total, service.update ? (service.update.done ?? 0) : (service.running ?? 0));
  const isDone = !wait && service && !service.update && ["good", ""].includes(service.look);
  const jobState = service?.look === "bad" ? "failed" : "running";
  const progress = service?.mode?.endsWith("job") ? jobState : `${done} of ${total} updated`;
  const text = wait || (!service ? "not deployed" : isDone ? "done" : service.update?.canary || progress);
  return el(
    "li",
    { data: { look: isDone ? "good" : wait ? "" : (service?.look ?? "") } },
    service ? linkTo("service", name) : el("span", {}, name),
    el("progress", { max: total || 1, value: isDone ? total || 1 : done, "aria-label": `Progress of ${name}` }),
    el("span", { class: "words" }, text),
  );
}

/** Renders the rollout of a stack's or a service's details, or null between releases. */
export function rolloutCard(live, { rollout, revisions, alert, findings }) {
  if (!rollout) return null;
  const release = revisions.find(({ number }) => number === rollout.revision);
  const byline = [release?.author && `by ${release.author}`, `started ${age(rollout.started)} ago`].filter(Boolean).join(", ");
  const title = el("div", {}, el("h2", {}, TITLES[rollout.state], " ", release ? releaseName(release) : `#${rollout.revision}`), el("small", { class: "summary" }, byline));
  return el(
    "div",
    { class: "card rollout" },
    el("div", { class: "heading" }, title, buttons(rollout.offers)),
    el("ul", {}, Object.entries(rollout.services).map(([name, wait]) => serviceRow(live, name, wait))),
    alert ? null : findingList(findings),
  );
}
