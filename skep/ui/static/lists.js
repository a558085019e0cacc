// List pages, and the simple detail pages for networks, configs and secrets.

import { nodeDownAlerts } from "./advice.js";
import { REFRESH_DELAY_MS, query, createLoader } from "./api.js";
import { buttons } from "./forms.js";
import { sortTasks } from "./cells.js";
import { age, byName, el, fill, size } from "./dom.js";
import { gitMark } from "./git.js";
import { nodeBadge, summarizeTasks } from "./nodes.js";
import { badge, dataTable, linkTo, linksTo, offerBar } from "./page.js";
import { failoverEstimate } from "./setup.js";
import { PLACEHOLDER, maskedFile, usageMeters } from "./values.js";

/** Returns all stacks, including those that are waiting for their first deploy from Git. */
export function listStacks(live) {
  const stacks = new Map([...live.all("stack").values()].map((stack) => [stack.name, stack]));
  for (const git of live.all("git").values()) stacks.set(git.name, { name: git.name, look: "", words: "Not deployed", ...stacks.get(git.name), git });
  return [...stacks.values()];
}

/** List definitions by path. `parts` names the other kinds of objects that the rows depend on. */
const LISTS = {
  nodes: {
    title: "Nodes",
    kind: "node",
    parts: ["task", "node_usage"],
    alerts: nodeDownAlerts,
    footer: failoverEstimate,
    heads: ["Node", "State", "Tasks", "Usage", "Address", "Labels"],
    row: (live, node) => [
      linkTo("node", node.name),
      nodeBadge(node),
      node.runs_tasks === false ? "none (manager only)" : summarizeTasks(sortTasks(live.tasksOf("node", node.id).values())),
      el("div", { class: "meters" }, usageMeters(node, live.all("node_usage").get(`${node.id}/usage`))),
      node.address ?? "",
      Object.entries(node.labels ?? {}).map((label) => label.join("=")).join(", "),
    ],
  },
  stacks: {
    title: "Stacks",
    kind: "stack",
    parts: ["git"],
    items: listStacks,
    heads: ["Stack", "State", "Services", "Last deploy", "Updated"],
    extraHeads: (live) => (live.all("git").size ? ["Git"] : []),
    row: (live, stack) => [
      linkTo("stack", stack.name),
      badge(stack),
      String(stack.services ?? 0),
      stack.id ? `#${stack.revision ?? 1}` : "",
      stack.id ? `${age(stack.updated)} ago` : "",
      ...(live.all("git").size ? [stack.git ? gitMark(stack.git) : ""] : []),
    ],
  },
  networks: {
    title: "Networks",
    kind: "network",
    heads: ["Network", "Stack", "Subnet", "Details"],
    row: (live, network) => [
      linkTo("network", network.name),
      linkTo("stack", network.stack),
      network.subnet ?? "",
      [network.is_ingress && "ingress", network.is_encrypted && "encrypted", network.message].filter(Boolean).join(", "),
    ],
  },
  files: {
    title: "Configs and secrets",
    kind: "file",
    heads: ["Name", "Kind", "Stack", "Created"],
    row: (live, file) => [linkTo("file", file.name), file.is_secret ? "secret" : "config", linkTo("stack", file.stack), `${age(file.created)} ago`],
  },
};

/** Returns the view for a list of live objects. */
export function list(what) {
  const { title, kind, parts = [], items = (live) => [...live.all(kind).values()], heads, extraHeads, row, alerts, footer } = LISTS[what];
  return (main, live) => {
    const body = el("section");
    const offers = offerBar("offers", { page: what });
    const below = footer?.(live);
    fill(main, el("h1", {}, title), offers.element, body, below?.element ?? null);
    let timer = 0;
    const show = () => {
      timer = 0;
      const rows = items(live).sort((a, b) => byName(a.name, b.name)).map((item) => row(live, item));
      fill(body, alerts?.(live), rows.length ? dataTable([...heads, ...(extraHeads?.(live) ?? [])], rows) : el("p", { class: "summary" }, "Nothing to display."));
    };
    show();
    const update = (changes) => {
      if (changes.some((update) => update.kind === kind || parts.includes(update.kind))) timer ||= setTimeout(show, REFRESH_DELAY_MS);
    };
    update.close = () => {
      clearTimeout(timer);
      offers.close();
      below?.close();
    };
    return update;
  };
}

/** Returns a detail view that fetches its object and refetches it after changes. */
function detailPage(kind, title, read) {
  return (main, live, ref) => {
    const body = el("section", { class: "page" }, "…");
    fill(main, el("nav", { "aria-label": "Breadcrumb" }, el("a", { href: `/${kind}s` }, title)), el("h1", {}, ref), body);
    const loader = createLoader(
      () => read(live, ref),
      (parts) => fill(body, parts),
      (error) => fill(body, el("p", { class: "problem" }, error.message)),
    );
    const update = (changes) => {
      if (changes.some((update) => update.kind === kind && (update.now ?? update.before).name === ref)) loader.refresh();
    };
    update.close = loader.close;
    return update;
  };
}

export const network = detailPage("network", "Networks", async (live, ref) => {
  const details = await query("network", { ref });
  return [
    el("p", {}, "Used by ", details.services.length ? linksTo("service", details.services) : "no service"),
    el("h2", {}, details.is_healthy ? "All nodes are in sync" : "Some nodes are out of sync"),
    (details.details ?? []).map((detail) => el("p", { class: "problem" }, detail)),
    dataTable(["Node", "Data plane", "State", "Details"], details.nodes.map((node) => [linkTo("node", node.node), node.plane, node.status, el("details", {}, el("summary", {}, "Show"), node.details.join(", "))])),
  ];
});

export const file = detailPage("file", "Configs and secrets", async (live, ref) => {
  const { is_secret: isSecret } = live.named("file", ref) ?? {};
  const details = await query("file", isSecret ? { ref, is_secret: 1 } : { ref });
  const content = maskedFile("Content");
  if (!isSecret) content.show(details.content, details.content && PLACEHOLDER);
  return [
    el("p", {}, "Used by ", details.services.length ? linksTo("service", details.services) : "no service"),
    buttons(details.offers),
    isSecret
      ? el("p", { class: "summary" }, "Only tasks that use this secret can read it.")
      : [el("h2", {}, `Content (${size(details.size)})`), content.element],
  ];
});
