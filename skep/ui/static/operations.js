// The pages for operations, backups and notifications.

import { el } from "./dom.js";
import { change, showLines } from "./forms.js";
import { ago, linkTo, polledPage, section, status } from "./page.js";

const OPERATIONS_POLL_INTERVAL_MS = 1000;

function operationTable(title, rows, may, emptyText) {
  const cancelButton = (row) => {
    const click = () => change("Cancel operation", "cancel-operation", { ref: row.id });
    return el("button", { class: "small", "aria-label": `Cancel the ${row.title}`, on: { click } }, "Cancel");
  };
  const cells = (row) => [
    row.title,
    row.id,
    linkTo("stack", row.stack),
    row.author,
    row.started ? ago(row.started) : "",
    status(row.status),
    row.can_cancel && may.includes("cancel-operation") ? cancelButton(row) : "",
  ];
  return section(title, ["Operation", "ID", "Stack", "Author", "Started", "Status", ""], rows.map(cells), emptyText);
}

export const operations = polledPage(
  "Operations",
  "operations",
  (data, live) => [
    operationTable("In progress", data.active, live.me.may, "No operations are in progress."),
    operationTable("Recently finished", data.finished, live.me.may, "No operations have finished."),
  ],
  { intervalMs: OPERATIONS_POLL_INTERVAL_MS },
);

export const notifications = polledPage("Notifications", "notifications", (data) => [
  section(
    "Channels",
    ["Channel", "Kind", "Last delivery", "Pending", "Status"],
    data.channels.map((row) => [row.name, row.kind, ago(row.delivered), String(row.pending), status(row.status)]),
    "Failures are not reported until you add a channel with 'skep notify add URL'.",
  ),
  section("Open incidents", ["Incident", "Reported"], data.incidents.map((row) => [status(["bad", row.title]), ago(row.created)]), "There are no open incidents."),
  section(
    "Recent notifications",
    ["Notification", "Created", "Delivery", ""],
    data.notifications.map((row) => [
      row.title,
      ago(row.created),
      status(row.status),
      el("button", { class: "small", on: { click: () => showLines(row.title, row.body.split("\n")) } }, "Show message"),
    ]),
    "No notifications have been sent.",
  ),
]);
