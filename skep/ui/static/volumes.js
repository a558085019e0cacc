// The Volumes page, and the page of one volume.

import { query } from "./api.js";
import { POLL_INTERVAL_MS, activitySection, backupsSection } from "./backups.js";
import { el, fill, size } from "./dom.js";
import { rowButtons } from "./forms.js";
import { ago, dataTable, linkTo, linksTo, poll, section, status, warning } from "./page.js";

// A measurement reads all directories of a volume, so it is repeated only after this time or an operation.
const SIZE_LIFETIME_MS = 5 * 60 * 1000;
const HEADS = ["Volume", "Stack", "Node", "Size", "Used by", "Last backup", "Retained copies", ""];

/** The latest {size, problem, key, at} of each volume, by name. */
const sizes = new Map();
const sizeKey = (row) => JSON.stringify([row.nodes, row.state, row.retained]);

function describeSize(row) {
  const known = sizes.get(row.name);
  if (!known) return "…";
  if (!known.problem) return size(known.size);
  return el("span", { title: known.problem }, row.backup?.size ? `${size(row.backup.size)} in the last backup` : "unknown");
}

/** Returns a view for a read with volumes. It measures them one at a time while it is open. */
function volumePage(endpoint, heading, listRows, render) {
  return (main, live, ref) => {
    const body = el("div", { class: "page polled" }, "…");
    fill(main, heading(ref), body);
    let [rows, isMeasuring] = [[], false];
    const isStale = (row) => {
      const known = sizes.get(row.name);
      return !known || known.key !== sizeKey(row) || performance.now() - known.at > SIZE_LIFETIME_MS;
    };
    async function measure() {
      isMeasuring = true;
      for (let row; body.isConnected && (row = rows.find(isStale)); ) {
        const result = await query("volume-size", { ref: row.name }).catch((error) => ({ problem: error.message }));
        sizes.set(row.name, { ...result, key: sizeKey(row), at: performance.now() });
        const cell = [...body.querySelectorAll("[data-size]")].find((item) => item.dataset.size === row.name);
        if (cell) fill(cell, describeSize(row));
      }
      isMeasuring = false;
    }
    const show = (data) => {
      rows = listRows(data);
      if (!isMeasuring) measure();
      return render(data);
    };
    return Object.assign(() => {}, { close: poll(body, endpoint, ref ? { ref } : {}, show, ref ? POLL_INTERVAL_MS : undefined).close });
  };
}

function volumeCells(row, name = linkTo("volume", row.name), offers = row.offers) {
  return [
    el("div", {}, name, row.state[1] ? el("div", { class: "prose" }, status(row.state)) : null),
    linkTo("stack", row.stack),
    row.is_shared ? "shared" : el("span", {}, linksTo("node", row.nodes)),
    el("span", { data: { size: row.name } }, describeSize(row)),
    row.services.length ? el("span", {}, linksTo("service", row.services)) : "no service",
    row.backup ? el("span", {}, row.backup.taken ? [ago(row.backup.taken), ", "] : null, status(row.backup.status)) : "never",
    row.retained ? linkTo("volume", row.name, String(row.retained)) : "none",
    rowButtons(offers),
  ];
}

export const volumes = volumePage(
  "volumes",
  () => el("h1", {}, "Volumes"),
  (data) => data.volumes,
  (data) => section("", HEADS, data.volumes.map((row) => volumeCells(row)), "There are no volumes. A service creates one when it first mounts it."),
);

/** Shows the volumes of one stack in a container. Returns {close}. */
export function stackVolumes(container, live, stack) {
  const listRows = (data) => data.volumes.filter((row) => row.stack === stack);
  const withoutStack = (cells) => cells.toSpliced(HEADS.indexOf("Stack"), 1);
  const render = (data) => section("Volumes", withoutStack(HEADS), listRows(data).map((row) => withoutStack(volumeCells(row))), "This stack has no volumes.");
  return volumePage("volumes", () => null, listRows, render)(container, live);
}

function recoverySection({ services, volumes: names, notes, choices }) {
  const cells = (choice) => [el("div", { class: "prose" }, choice.text), rowButtons(choice.offers)];
  return el(
    "section",
    {},
    el("div", { class: "heading" }, el("h2", {}, `Recover ${names.join(", ")} for ${services.join(", ")}`)),
    // The notes come first, because repairing the node loses no data.
    notes.map(warning),
    dataTable(["Choice", ""], choices.map(cells)),
  );
}

function retainedSection(rows) {
  const cells = (row) => [el("div", { class: "prose" }, row.description), ago(row.retained), rowButtons(row.offers)];
  return section("Retained copies", ["Copy", "Retained", ""], rows.map(cells), "A restore or a move retains the data that it replaces.");
}

export const volume = volumePage(
  "volume",
  (ref) => [el("nav", { "aria-label": "Breadcrumb" }, el("a", { href: "/volumes" }, "Volumes")), el("h1", {}, ref)],
  (data) => (data.volume ? [data.volume] : []),
  ({ volume: row, ...data }) => [
    row ? dataTable(HEADS, [volumeCells(row, row.name, row.offers.filter((offer) => !offer?.href))]) : warning("This volume no longer exists. Restoring a backup creates it again."),
    data.recoveries?.map(recoverySection),
    data.warnings.map(warning),
    activitySection(data.activity),
    row ? retainedSection(data.retained) : null,
    backupsSection(data, (backup) => backup.volume),
  ],
);
