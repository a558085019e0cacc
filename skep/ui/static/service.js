// The service detail page: diagnosis, tasks, logs and revisions.

import { diagnosis } from "./advice.js";
import { query, createLoader } from "./api.js";
import { button, rowButtons, showDiff } from "./forms.js";
import { canaryView } from "./canary.js";
import { STATE_LABELS } from "./cells.js";
import { age, pluralize, el, fill, refill, setText, size, table } from "./dom.js";
import { charts } from "./charts.js";
import { portLinks } from "./home.js";
import { badge, linkTo, nextRun } from "./page.js";
import { revisionLogsLink } from "./logfilters.js";
import { logView } from "./logs.js";
import { rolloutCard } from "./rollout.js";
import { abbreviate, imageName, maskedFile } from "./values.js";

const RETRY_MS = 3000;
// Poll as well, because a slowdown shows up in metrics without any change event.
const PERIOD_MS = 15_000;
// Additional finished tasks are collapsed.
const MAX_FINISHED_TASKS = 3;

export function service(main, live, ref) {
  const health = el("span");
  const status = el("p", { class: "summary" });
  const actions = el("div", { class: "buttons" });
  const findings = el("section", { "aria-label": "Diagnosis" });
  const rollout = el("section", { "aria-label": "Release in progress" });
  const autoscaling = el("section", { "aria-label": "Autoscaling" });
  const tasks = el("tbody");
  const older = el("details", {}, el("summary"), el("div"));
  const revisions = el("tbody");
  const problem = el("p", { class: "problem", role: "alert" });
  const logContainer = el("div");
  const attributes = el("dl", { class: "facts" });
  const settings = maskedFile("Settings");
  const parts = el("nav", { "aria-label": "On this page", class: "parts" });
  const usage = charts([["services", ref], ["hosts", ref], ["protocols", ref], ["ports", ref]]);
  const canary = canaryView(live, ref);
  const stack = live.named("service", ref)?.stack;
  fill(
    main,
    el("nav", { "aria-label": "Breadcrumb" }, stack ? linkTo("stack", stack) : el("a", { href: "/" }, "Overview")),
    el("section", { class: "headline" }, el("div", { class: "heading" }, el("div", { class: "title" }, el("h1", {}, ref), health), actions), status, problem),
    findings,
    rollout,
    canary.element,
    el("section", { "aria-label": "Details" }, attributes, parts),
    autoscaling,
    logContainer,
    el("section", { id: "tasks" }, el("h2", {}, "Tasks"), table(TASK_HEADS, tasks), older),
    usage.element,
    el("section", { id: "revisions" }, el("h2", {}, "Releases"), table(["Release", "Created", "Image", "Outcome", "Changes", ""], revisions)),
    el("section", { id: "settings" }, el("h2", {}, "Settings (stack file format)"), settings.element),
  );
  let logs;
  let renderedKey = "";

  function show(details) {
    loader.refresh(PERIOD_MS);
    fill(problem);
    // The badge and the diagnosis have the rest.
    setText(status, details.summary.split("; ")[0]);
    const doc = live.named("service", ref);
    fill(health, badge(doc));
    refill(findings, diagnosis(doc, details));
    refill(rollout, rolloutCard(live, details));
    usage.setCapacity({ cpu: (details.spec.task?.limits?.cpu_nano / 1e9) * doc?.running, memory: details.spec.task?.limits?.memory_bytes * doc?.running });
    showAutoscaling(autoscaling, details.autoscaling ?? []);
    // Skip rendering if nothing has changed, which also preserves focus.
    const renderKey = JSON.stringify({ ...details, summary: "", autoscaling: [], alert: null, findings: [], ports: doc?.ports, image: describeImage(doc), next: details.job && nextRun(details.job.next) });
    if (renderKey === renderedKey) return;
    renderedKey = renderKey;
    fill(actions, details.offers.map((offer) => button(offer)));
    fill(attributes, renderAttributes(live, doc, details));
    settings.show(details.settings, details.masked_settings);
    const finished = details.tasks.filter(isFinished).sort((a, b) => b.since - a.since);
    const collapsed = finished.splice(MAX_FINISHED_TASKS);
    fill(tasks, [...details.tasks.filter((task) => !isFinished(task)), ...finished].map(taskRow));
    older.hidden = !collapsed.length;
    setText(older.firstChild, pluralize(collapsed.length, "earlier task"));
    fill(older.lastChild, table(TASK_HEADS, el("tbody", {}, collapsed.map(taskRow))));
    fill(revisions, details.revisions.map((revision) => revisionRow(ref, revision, details.can_read_logs)));
    const shownParts = { output: details.can_read_logs && "Logs", tasks: "Tasks", revisions: "Releases", settings: "Settings" };
    fill(parts, Object.entries(shownParts).map(([id, text]) => text && el("a", { href: `#${id}` }, text)));
    if (!logs && details.can_read_logs) {
      logs = logView(live, { service: ref });
      fill(logContainer, logs.element);
    }
  }

  const loader = createLoader(
    () => query("service", { ref }),
    show,
    (error) => {
      if (renderedKey && !live.named("service", ref)) {
        fill(main, el("h1", {}, ref), el("p", { class: "summary" }, "This service was removed."));
        return;
      }
      fill(problem, error.message);
      loader.refresh(RETRY_MS);
    },
  );
  let id = live.named("service", ref)?.id;
  const update = (changes) => {
    // The last known ID identifies the change that removes the service.
    id = live.named("service", ref)?.id ?? id;
    const isRelevant = (update) => update.id === id || (update.kind === "task" && (update.now ?? update.before).service === id);
    if (changes.some(isRelevant)) loader.refresh();
    if (changes.some((update) => update.id === id)) canary.update();
  };
  update.close = () => {
    loader.close();
    usage.close();
    canary.close();
    logs?.close();
  };
  return update;
}

function showAutoscaling(section, [policy, ...decisions]) {
  section.hidden = !policy;
  fill(section, policy ? [el("h2", {}, "Autoscaling"), el("p", {}, policy), el("ul", {}, decisions.map((text) => el("li", {}, text)))] : null);
}

/** Renders a service's addresses and main settings. */
function renderAttributes(live, doc, { spec, job }) {
  const run = spec.task?.run ?? {};
  const specLimits = spec.task?.limits ?? {};
  const mounts = (run.mounts ?? []).map((mount) => `${mount.source || "temporary"} at ${mount.target}`);
  const hosts = (spec.routes ?? []).map((route) => route.host);
  const limits = [
    specLimits.cpu_nano ? pluralize(specLimits.cpu_nano / 1e9, "CPU") : "",
    specLimits.memory_bytes ? size(specLimits.memory_bytes) : "",
  ];
  const attributes = {
    Schedule: job?.schedule,
    "Next run": job && nextRun(job.next),
    Ports: doc?.ports?.length ? portLinks(live, doc) : "",
    Hostnames: hosts.map((host) => el("a", { href: `http://${host}/`, target: "_blank", rel: "noreferrer" }, host)),
    Image: imageName(run.image),
    "Image status": doc?.image_state === "outdated" ? el("span", { class: "outdated" }, abbreviate(describeImage(doc))) : describeImage(doc),
    Limits: limits.filter(Boolean).join(", "),
    Placement: (spec.task?.placement?.constraints ?? []).join(", "),
    Mounts: mounts.join(", "),
    Networks: (spec.task?.networks ?? []).map((attachment) => attachment.network).join(", "),
  };
  return Object.entries(attributes)
    .filter(([, value]) => (Array.isArray(value) ? value.length : value))
    .map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
}

/** Describes whether the registry has a newer image, and when that was last known. */
function describeImage(doc) {
  const checked = doc?.image_checked ? ` (last checked ${age(doc.image_checked)} ago)` : "";
  return [doc?.image_state, doc?.image_details].filter(Boolean).join(": ") + checked;
}

const TASK_HEADS = ["Task", "State", "Node", "Revision", "Since", "Message", ""];
const isFinished = (task) => ["failed", "done"].includes(task.look);

function taskRow(task) {
  return el(
    "tr",
    { data: { look: task.look } },
    el("th", { scope: "row" }, abbreviate(task.name)),
    el("td", {}, el("span", { class: `look ${task.look}` }, STATE_LABELS[task.look]), task.is_leader ? " (leader)" : null),
    el("td", {}, task.node ? el("a", { href: `/node/${encodeURIComponent(task.node)}` }, task.node) : ""),
    el("td", {}, String(task.revision)),
    el("td", {}, age(task.since)),
    el("td", { class: "message" }, abbreviate(task.error)),
    el("td", {}, el("div", { class: "buttons" }, task.has_terminal ? el("a", { href: `/terminal/${task.id}` }, "Terminal") : null, rowButtons(task.offers))),
  );
}

function revisionRow(ref, revision, canReadLogs) {
  const compare = async () => {
    const diff = await query("diff", { ref, new: revision.number });
    showDiff(`Revision ${diff.old} to ${diff.new}`, diff);
  };
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, el("div", { class: "prose" }, el("strong", {}, `#${revision.number} ${revision.message}`))),
    el("td", {}, `${age(revision.created)} ago`, revision.author && ` by ${revision.author}`),
    el("td", {}, imageName(revision.image)),
    el("td", {}, revision.outcome ?? ""),
    el("td", {}, revision.what),
    el("td", {}, el("div", { class: "buttons" }, canReadLogs ? revisionLogsLink(revision.number) : null, revision.can_compare ? el("button", { class: "small", on: { click: compare } }, "Compare") : null, rowButtons(revision.offers))),
  );
}
