// The stack detail page: overall status, services, logs and revisions.

import { finding } from "./advice.js";
import { query, createLoader } from "./api.js";
import { action, change } from "./forms.js";
import { age, byName, el, fill, setText, table } from "./dom.js";
import { dataTable, linkTo } from "./page.js";
import { charts } from "./charts.js";
import { gitDetails } from "./git.js";
import { revisionLogsLink } from "./logfilters.js";
import { logView } from "./logs.js";

const RETRY_MS = 3000;

export function stack(main, live, ref) {
  const status = el("span", { class: "words" });
  const state = el("p", { class: "summary" }, status);
  const expiry = el("p", { class: "summary" });
  const actions = el("div", { class: "buttons" });
  const problem = el("p", { class: "problem", role: "alert" });
  const findings = el("section", { "aria-label": "Diagnosis" });
  const services = el("section");
  const logContainer = el("div");
  const revisions = el("tbody");
  const file = el("pre", { class: "file", tabindex: 0 });
  const fileTitle = el("summary");
  const usage = charts([["stacks", ref]]);
  const git = gitDetails(live, ref);
  fill(
    main,
    el("nav", { "aria-label": "Breadcrumb" }, el("a", { href: "/stacks" }, "Stacks")),
    el("section", { class: "headline" }, el("h1", {}, ref), state, expiry, actions, problem),
    git.element,
    findings,
    services,
    usage.element,
    logContainer,
    el("section", {}, el("h2", {}, "Revisions"), table(["Revision", "Deployed", "Commit", "Outcome", "Changes", ""], revisions)),
    el("details", {}, fileTitle, file),
  );
  let logs;

  /** Renders the parts that come from the live state. The rest is fetched after each change. */
  function showLive() {
    const doc = live.named("stack", ref);
    state.dataset.look = doc?.look ?? "";
    setText(status, doc?.words ?? "");
    setText(expiry, doc?.expires ? `This preview expires in ${age(Date.now() / 1000, doc.expires)}` : "");
    const members = [...live.all("service").values()].filter((service) => service.stack === ref).sort((a, b) => byName(a.name, b.name));
    fill(
      services,
      el("h2", {}, "Services"),
      dataTable(["Service", "Tasks", "State"], members.map((service) => [linkTo("service", service.name), service.count, service.words])),
    );
  }

  function show(details) {
    fill(problem);
    const may = details.can_deploy ? ["deploy", "rollback-stack", "remove-stack", "rollback", "promote", "abort", "restart-service", "start", ...live.me.may] : [];
    const rollBack = () => change("Roll back", "rollback-stack", { ref });
    fill(
      actions,
      details.can_deploy ? linkTo("deploy", ref, "Edit") : null,
      details.revisions.length > 1 ? action(may, "Roll back", "rollback-stack", rollBack) : null,
      action(may, "Remove", "remove-stack", () => change("Remove", "remove-stack", { ref })),
    );
    // The section on Git has the same information, and is live.
    const own = details.story.findings.filter((item) => item.subject !== "git");
    fill(findings, own.map((item) => finding(live, item, may, ref)), details.story.services.map((item) => serviceFindings(live, item, may)));
    fill(revisions, details.revisions.map((revision) => revisionRow(ref, revision, details.can_read_logs)));
    setText(fileTitle, `Stack file (revision ${details.revision})`);
    setText(file, details.file);
    if (!logs && details.can_read_logs) {
      logs = logView(live, { stack: ref });
      fill(logContainer, logs.element);
    }
  }

  showLive();
  const loader = createLoader(
    async () => {
      if (live.named("stack", ref)) return query("stack", { ref });
      throw new Error(live.named("git", ref) ? `Stack "${ref}" is not deployed yet.` : `Stack "${ref}" not found.`);
    },
    show,
    (error) => {
      fill(problem, error.message);
      if (live.named("stack", ref)) loader.refresh(RETRY_MS);
    },
  );
  const update = (changes) => {
    const isRelevant = ({ kind, now, before }) => (kind === "stack" && (now ?? before).name === ref) || (kind === "service" && (now ?? before).stack === ref);
    const source = changes.find(({ kind, now, before }) => kind === "git" && (now ?? before).name === ref);
    if (source) git.update();
    if (!changes.some(isRelevant) && !(source && !live.named("stack", ref))) return;
    showLive();
    loader.refresh();
  };
  update.close = () => {
    loader.close();
    git.close();
    usage.close();
    logs?.close();
  };
  return update;
}

/** Renders the findings for a service that prevents the stack from converging. */
function serviceFindings(live, diagnosis, may) {
  return [el("h3", {}, linkTo("service", diagnosis.service)), diagnosis.findings.map((item) => finding(live, item, may, diagnosis.service))];
}

function revisionRow(ref, revision, canReadLogs) {
  const rollBack = () => change(`Roll back to revision ${revision.number}`, "rollback-stack", { ref, revision: revision.number });
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, String(revision.number), revision.is_present ? el("span", { class: "tag" }, "current") : null),
    el("td", {}, `${age(revision.created)} ago`, revision.author ? ` by ${revision.author}` : null),
    el("td", {}, revision.commit ?? ""),
    el("td", {}, revision.outcome ?? "", revision.failure ? `: ${revision.failure}` : null),
    el("td", {}, revision.message ? el("div", {}, revision.message) : null, revision.what),
    el("td", {}, canReadLogs ? [revisionLogsLink(revision.number), " "] : null, revision.can_return ? el("button", { class: "small", on: { click: rollBack } }, "Restore") : null),
  );
}
