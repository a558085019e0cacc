// The page for operations.

import { rowButtons } from "./forms.js";
import { ago, linkTo, polledPage, section, status } from "./page.js";
import { copyable } from "./values.js";

const OPERATIONS_POLL_INTERVAL_MS = 1000;

function operationTable(title, rows, emptyText) {
  const cells = (row) => [
    row.title,
    copyable(row.id),
    linkTo("stack", row.stack),
    row.author,
    row.started ? ago(row.started) : "",
    status(row.status),
    rowButtons(row.offers),
  ];
  return section(title, ["Operation", "ID", "Stack", "Author", "Started", "Status", ""], rows.map(cells), emptyText);
}

export const operations = polledPage(
  "Operations",
  "operations",
  (data) => [
    operationTable("In progress", data.active, "No operations are in progress."),
    operationTable("Recently finished", data.finished, "No operations have finished."),
  ],
  { intervalMs: OPERATIONS_POLL_INTERVAL_MS },
);
