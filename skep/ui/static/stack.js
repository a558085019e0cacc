// The stack detail page: overall status, services, logs and revisions.

import { finding } from "./advice.js";
import { query, createLoader } from "./api.js";
import { button, rowButtons } from "./forms.js";
import { age, byName, el, fill, setText, table } from "./dom.js";
import { dataTable, linkTo, nextRun, status as renderStatus } from "./page.js";
import { charts } from "./charts.js";
import { gitDetails } from "./git.js";
import { revisionLogsLink } from "./logfilters.js";
import { logView } from "./logs.js";

const RETRY_MS = 3000;
const JOBS_PERIOD_MS = 15_000;

export function stack(main, live, ref) {
  const status = el("span", { class: "words" });
  const state = el("p", { class: "summary" }, status);
  const expiry = el("p", { class: "summary" });
  const actions = el("div", { class: "buttons" });
  const problem = el("p", { class: "problem", role: "alert" });
  const findings = el("section", { "aria-label": "Diagnosis" });
  const services = el("section");
  const jobs = el("section");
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
    jobs,
    logContainer,
    usage.element,
    el("section", {}, el("h2", {}, "Revisions"), table(["Revision", "Deployed", "Commit", "Outcome", "Changes", ""], revisions)),
    el("details", {}, fileTitle, file),
  );
  let logs;
  let fetched = new Map();

  /** Renders the parts that come from the live state. The rest is fetched after each change. */
  function showLive() {
    const doc = live.named("stack", ref);
    state.dataset.look = doc?.look ?? "";
    setText(status, doc?.words ?? "");
    setText(expiry, doc?.expires ? `This preview expires in ${age(Date.now() / 1000, doc.expires)}` : "");
    const members = [...live.all("service").values()].filter((service) => service.stack === ref).sort((a, b) => byName(a.name, b.name));
    const rows = members.map((service) => ({ ...service, ...fetched.get(service.name) }));
    const serviceRows = rows.filter((row) => !row.job).map((row) => [linkTo("service", row.name), row.count, renderStatus([row.look, row.words]), rowButtons(row.offers)]);
    const jobRows = rows.filter((row) => row.job).map(({ name, job, offers }) => [linkTo("service", name), job.schedule, job.last, nextRun(job.next), rowButtons(offers)]);
    fill(services, serviceRows.length ? [el("h2", {}, "Services"), dataTable(["Service", "Tasks", "State", ""], serviceRows)] : null);
    fill(jobs, jobRows.length ? [el("h2", {}, "Jobs"), dataTable(["Job", "Schedule", "Last run", "Next run", ""], jobRows)] : null);
  }

  function show(details) {
    fill(problem);
    fetched = new Map(details.services.map((service) => [service.name, service]));
    // The time until a job's next run changes without any event.
    if (details.services.some((service) => service.job)) loader.refresh(JOBS_PERIOD_MS);
    showLive();
    fill(actions, details.offers.map((offer) => button(offer)));
    fill(findings, details.findings.map((item) => finding(item)), details.services.map(serviceFindings));
    fill(revisions, details.revisions.map((revision) => revisionRow(revision, details.can_read_logs)));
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
function serviceFindings({ name, findings }) {
  return findings.length ? [el("h3", {}, linkTo("service", name)), findings.map((item) => finding(item))] : null;
}

function revisionRow(revision, canReadLogs) {
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, String(revision.number), revision.is_present ? el("span", { class: "tag" }, "current") : null),
    el("td", {}, `${age(revision.created)} ago`, revision.author ? ` by ${revision.author}` : null),
    el("td", {}, revision.commit ?? ""),
    el("td", {}, revision.outcome ?? "", revision.failure ? `: ${revision.failure}` : null),
    el("td", {}, revision.message ? el("div", {}, revision.message) : null, revision.what),
    el("td", {}, el("div", { class: "buttons" }, canReadLogs ? revisionLogsLink(revision.number) : null, rowButtons(revision.offers))),
  );
}
