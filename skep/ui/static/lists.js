// Lists of all things of a kind, and the pages of those that have little to say.

import { READ_PERIOD_MS, action, ask, change, edit, reader } from "./ask.js";
import { inOrder } from "./cells.js";
import { age, byName, el, fill, say, size, table } from "./dom.js";
import { census, stateOf } from "./nodes.js";

/** A table of rows of cells; the first cell of each row is its head. */
export function cells(heads, rows) {
  const row = (each) => el("tr", {}, each.map((cell, place) => (place ? el("td", {}, cell) : el("th", { scope: "row" }, cell))));
  return table(heads, el("tbody", {}, rows.map(row)));
}

/** A link to a thing's page. */
export function linkTo(kind, name, text = name) {
  return name ? el("a", { href: `/${kind}/${encodeURIComponent(name)}` }, text) : "";
}

/** By their names in addresses. What a row shows of other kinds of things is in `parts`. */
const LISTS = {
  nodes: {
    title: "Nodes",
    kind: "node",
    parts: ["task"],
    heads: ["Node", "State", "Tasks", "Address", "Labels"],
    row: (live, each) => [
      linkTo("node", each.name),
      stateOf(each).text || "ready",
      each.runs_tasks === false ? "manager" : census(inOrder(live.tasksOf("node", each.id).values())),
      each.address ?? "",
      Object.entries(each.labels ?? {}).map((label) => label.join("=")).join(", "),
    ],
  },
  stacks: {
    title: "Stacks",
    kind: "stack",
    heads: ["Stack", "State", "Services", "Revision", "Changed"],
    row: (live, each) => [
      linkTo("stack", each.name),
      el("span", { data: { look: each.look } }, el("span", { class: "words" }, each.words)),
      String(each.services ?? 0),
      String(each.revision ?? 1),
      `${age(each.updated)} ago`,
    ],
  },
  networks: {
    title: "Networks",
    kind: "network",
    heads: ["Network", "Stack", "Subnet", "About"],
    row: (live, each) => [
      linkTo("network", each.name),
      linkTo("stack", each.stack),
      each.subnet ?? "",
      [each.is_ingress && "for published ports", each.is_encrypted && "encrypted", each.message].filter(Boolean).join(", "),
    ],
  },
  files: {
    title: "Configs and secrets",
    kind: "file",
    heads: ["Name", "Kind", "Stack", "Created"],
    row: (live, each) => [linkTo("file", each.name), each.is_secret ? "secret" : "config", linkTo("stack", each.stack), `${age(each.created)} ago`],
  },
};

const creator = (may, title, given) => {
  const fields = [
    { name: "name", label: "Name" },
    { name: "data", label: "Content", rows: 6 },
  ];
  return action(may, title, "create-file", () => edit(title, "create-file", given, fields));
};
/** What is above the lists, to add something to them. */
const MAKERS = {
  stacks: (may) => (may.includes("deploy") ? el("a", { href: "/deploy" }, "Deploy a stack file") : null),
  files: (may) => [creator(may, "Create a config", {}), creator(may, "Create a secret", { is_secret: true })],
};

/** The view of a list. */
export function list(what) {
  const { title, kind, parts = [], heads, row } = LISTS[what];
  return (main, live) => {
    const body = el("section");
    fill(main, el("h1", {}, title), el("div", { class: "buttons" }, MAKERS[what]?.(live.me.may)), body);
    let timer = 0;
    const show = () => {
      timer = 0;
      const rows = [...live.all(kind).values()].sort((a, b) => byName(a.name, b.name)).map((each) => row(live, each));
      fill(body, rows.length ? cells(heads, rows) : el("p", { class: "summary" }, "There are none."));
    };
    show();
    const update = (changes) => {
      if (changes.some((each) => each.kind === kind || parts.includes(each.kind))) timer ||= setTimeout(show, READ_PERIOD_MS);
    };
    update.close = () => clearTimeout(timer);
    return update;
  };
}

/** The view of all things of a kind that the cluster's changes don't include. */
function readList(title, what, heads, row) {
  return (main) => {
    const body = el("section", {}, "…");
    fill(main, el("h1", {}, title), body);
    ask(what).then(
      (found) => fill(body, found.length ? cells(heads, found.map(row)) : el("p", { class: "summary" }, "There are none.")),
      (error) => say(body, error.message),
    );
  };
}

export const volumes = readList("Volumes", "volumes", ["Volume", "Stack", "On", "Used by"], (each) => [
  each.name,
  linkTo("stack", each.stack),
  each.nodes.join(", "),
  linksTo("service", each.services),
]);

export const images = readList("Images that the cluster keeps", "images", ["Image", "Digest", "Size", "Sent", "On", "Used by"], (each) => [
  each.name,
  each.digest.slice(0, 19),
  size(each.size),
  `${age(each.pushed)} ago`,
  each.nodes.join(", ") || "no node",
  linksTo("service", each.services),
]);

function linksTo(kind, names) {
  return (names ?? []).flatMap((name, place) => [place ? ", " : "", linkTo(kind, name)]);
}

/** A page that reads its thing once, and again when that changes. */
function page(kind, title, read) {
  return (main, live, ref) => {
    const body = el("section", { class: "page" }, "…");
    fill(main, el("nav", { "aria-label": "Path" }, el("a", { href: `/${kind}s` }, title)), el("h1", {}, ref), body);
    const reading = reader(
      () => read(live, ref),
      (parts) => fill(body, parts),
      (error) => fill(body, el("p", { class: "problem" }, error.message)),
    );
    const update = (changes) => {
      if (changes.some((each) => each.kind === kind && (each.now ?? each.before).name === ref)) reading.again();
    };
    update.close = reading.close;
    return update;
  };
}

export const network = page("network", "Networks", async (live, ref) => {
  const found = await ask("network", { ref });
  return [
    el("p", {}, "Used by ", found.services.length ? linksTo("service", found.services) : "no service"),
    el("h2", {}, found.is_well ? "All nodes agree with the managers" : "Nodes differ from the managers"),
    (found.details ?? []).map((each) => el("p", { class: "problem" }, each)),
    cells(["Node", "Data plane", "State", "Facts"], found.nodes.map((each) => [linkTo("node", each.node), each.plane, each.status, each.facts.join(", ")])),
  ];
});

export const file = page("file", "Configs and secrets", async (live, ref) => {
  const { is_secret: isSecret } = live.named("file", ref) ?? {};
  const found = await ask("file", isSecret ? { ref, is_secret: 1 } : { ref });
  return [
    el("p", {}, "Used by ", found.services.length ? linksTo("service", found.services) : "no service"),
    found.services.length ? null : el("div", { class: "buttons" }, action(live.me.may, "Remove", "remove-file", () => change("Remove", "remove-file", { ref, is_secret: isSecret }))),
    isSecret
      ? el("p", { class: "summary" }, "Only tasks that use this secret can read it.")
      : [el("h2", {}, `Content, ${size(found.size)}`), el("pre", { class: "file", tabindex: 0 }, found.content)],
  ];
});
