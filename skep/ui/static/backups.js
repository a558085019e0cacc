// The Backups page, and the sections that a volume's page shares with it.

import { el, pluralize, size } from "./dom.js";
import { rowButtons } from "./forms.js";
import { ago, dataTable, linkTo, polledPage, section, status } from "./page.js";
import { copyable } from "./values.js";

// Operations on data change quickly, and are not part of the live state.
export const POLL_INTERVAL_MS = 2000;

const volumeLink = (row) => linkTo("volume", row.volume) || "(cluster)";
const localTime = (time) => new Date(time * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

/** Renders the operations in progress and the latest results, or nothing if there are none. */
export function activitySection(rows) {
  const cells = (row) => [
    row.title,
    status(row.status),
    row.details || row.output ? el("div", { class: "prose" }, row.details, row.output ? el("pre", { class: "file result", tabindex: 0 }, row.output) : null) : "",
    ago(row.started),
    row.author,
    rowButtons(row.offers),
  ];
  return rows.length ? section("Recent activity", ["Operation", "Status", "Details", "Started", "Author", ""], rows.map(cells)) : null;
}

export function backupsSection({ backups: rows, total }, subject = volumeLink) {
  return section(
    total > rows.length ? `Latest ${rows.length} of ${total} backups` : "Backups",
    ["Backup", "Volume", "Taken", "Content", "Destination", "Status", ""],
    rows.map((row) => [
      copyable(row.id),
      el("span", {}, subject(row), row.slot > 1 ? `, replica ${row.slot}` : ""),
      el("span", {}, localTime(row.taken)),
      `${row.kind}, ${size(row.size)}`,
      row.destination,
      status(row.status),
      rowButtons(row.offers),
    ]),
    "There are no backups yet.",
  );
}

function setupSection({ is_done: isDone, steps }) {
  const cells = (step) => [step.title, status(step.status), el("div", { class: "prose" }, step.text), rowButtons(step.offers)];
  return el(
    "section",
    { id: "backup-setup" },
    el("div", { class: "heading" }, el("h2", {}, isDone ? "Settings" : "Setup is not complete")),
    dataTable(["Setting", "Status", "Details", ""], steps.map(cells)),
  );
}

function destinationsSection({ destinations }) {
  const limitations = ({ name, warnings }) =>
    warnings.length ? el("details", { class: "prose" }, el("summary", {}, `${pluralize(warnings.length, "limitation")} of ${name}`), el("ul", {}, warnings.map((text) => el("li", {}, text)))) : "none";
  const cells = (row) => [row.name, el("div", { class: "prose" }, row.url), limitations(row), rowButtons(row.offers)];
  return section("Destinations", ["Destination", "Location", "Limitations", ""], destinations.map(cells));
}

function seriesSection(rows, live) {
  const cells = (row) => [
    volumeLink(row),
    el("span", {}, linkTo("node", row.node), live.named("node", row.node)?.state === "down" ? [" ", status(["bad", "down"])] : null),
    row.next ? el("span", { title: row.schedule }, localTime(row.next)) : "not scheduled",
    row.destination,
    ago(row.latest),
    status(row.status),
    rowButtons(row.offers),
  ];
  return section("Status", ["Volume", "Node", "Next backup", "Destination", "Last backup", "Status", ""], rows.map(cells), "No backups are scheduled.");
}

export const backups = polledPage(
  "Backups",
  "backups",
  ({ setup, ...data }, live) => [
    setup && !setup.is_done ? setupSection(setup) : null,
    seriesSection(data.series, live),
    activitySection(data.activity),
    setup?.is_done ? setupSection(setup) : null,
    setup ? destinationsSection(setup) : null,
    backupsSection(data),
  ],
  { intervalMs: POLL_INTERVAL_MS },
);
