// The page for operations.

import { el } from "./dom.js";
import { change } from "./forms.js";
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
