// The page of a stack: its URLs, health and current release, and tabs for everything else.

import { diagnosis } from "./advice.js";
import { query, createLoader } from "./api.js";
import { charts } from "./charts.js";
import { age, byName, el, fill, refill } from "./dom.js";
import { button, buttons, rowButtons } from "./forms.js";
import { gitDetails, gitMark } from "./git.js";
import { revisionLogsLink } from "./logfilters.js";
import { logView } from "./logs.js";
import { ago, badge, dataTable, linkTo, nextRun, section } from "./page.js";
import { releaseName, rolloutCard } from "./rollout.js";
import { abbreviate, copyable, imageName, maskedFile } from "./values.js";
import { stackVolumes } from "./volumes.js";

const RETRY_MS = 3000;
// Poll as well, because a release becomes slow, and a job becomes due, without any event.
const PERIOD_MS = 15_000;
const COMMIT_LENGTH = 7;
// The other URLs are in the table of services.
const MAX_URLS = 4;

/**
 * The tabs by path segment. Each is called with its container, the live state and the stack's name, and returns
 * {show, close}. `show` receives the stack's details whenever they or the live state change.
 */
const TABS = { services: servicesTab, releases: releasesTab, logs: logsTab, data: dataTab, settings: settingsTab };

export function stack(main, live, ref, firstTab) {
  const path = `/stack/${encodeURIComponent(ref)}`;
  const [health, actions, summary] = [el("span"), el("div", { class: "buttons" }), el("div", { class: "stack-summary" })];
  const problem = el("p", { class: "problem", role: "alert" });
  const alert = el("section", { "aria-label": "Diagnosis" });
  const rollout = el("section", { "aria-label": "Release in progress" });
  const git = gitDetails(live, ref, { onlyProblems: true });
  const links = Object.keys(TABS).map((name) => el("a", { href: `${path}/${name}`, on: { click: (event) => choose(event, name) } }, name[0].toUpperCase() + name.slice(1)));
  const content = el("div", { class: "page polled" });
  fill(
    main,
    el("section", { class: "headline" }, el("div", { class: "heading" }, el("div", { class: "title" }, el("h1", {}, ref), health), actions), summary, problem),
    alert,
    git.element,
    rollout,
    el("nav", { class: "tabs", "aria-label": "Stack" }, links),
    content,
  );
  let [details, tab] = [null, null];

  function openTab(name) {
    tab?.close?.();
    for (const link of links) link.ariaCurrent = link.pathname === `${path}/${name}` ? "page" : null;
    tab = TABS[name](content, live, ref);
    if (details) tab.show(details);
  }

  /** Switches the tab without rendering the rest of the page again. */
  function choose(event, name) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    history.pushState(null, "", `${path}/${name}`);
    openTab(name);
  }

  function show() {
    fill(health, badge(live.named("stack", ref)));
    refill(summary, renderSummary(live, ref, details));
    if (!details) return;
    refill(actions, details.offers.map((offer) => button(offer)));
    refill(alert, diagnosis(live.named("stack", ref), details));
    refill(rollout, rolloutCard(live, details));
    links.find((link) => link.pathname === `${path}/logs`).hidden = !details.can_read_logs;
    tab.show(details);
  }

  // Links to logs from before the page had tabs end with such a fragment.
  openTab(Object.hasOwn(TABS, firstTab) ? firstTab : /^#(output|line=)/.test(location.hash) ? "logs" : "services");
  show();
  const loader = createLoader(
    async () => {
      if (live.named("stack", ref)) return query("stack", { ref });
      throw new Error(live.named("git", ref) ? `Stack "${ref}" is not deployed yet.` : `Stack "${ref}" not found.`);
    },
    (result) => {
      details = result;
      fill(problem);
      loader.refresh(PERIOD_MS);
      show();
    },
    (error) => {
      if (details && !live.named("stack", ref)) {
        fill(main, el("h1", {}, ref), el("p", { class: "summary" }, "This stack was removed."));
        return;
      }
      fill(problem, error.message);
      if (live.named("stack", ref)) loader.refresh(RETRY_MS);
    },
  );
  const update = (changes) => {
    const isRelevant = ({ kind, now, before }) => (kind === "service" ? (now ?? before).stack === ref : ["stack", "git"].includes(kind) && (now ?? before).name === ref);
    if (!changes.some(isRelevant)) return;
    git.update();
    show();
    loader.refresh();
  };
  update.close = () => {
    loader.close();
    git.close();
    tab.close?.();
  };
  return update;
}

function renderUrl({ url, caveat }) {
  const text = url.replace(/^https?:\/\//, "").replace(/\/$/, "");
  const link = url.startsWith("http") ? el("a", { href: url, target: "_blank", rel: "noreferrer" }, text) : copyable(url);
  return el("span", {}, link, caveat ? el("small", { class: "summary" }, ` (${caveat})`) : null);
}

function renderCommit({ commit, is_dirty: isDirty }) {
  return commit ? [copyable(commit, commit.slice(0, COMMIT_LENGTH)), isDirty ? " with local changes" : null] : null;
}

/** Renders the stack's URLs, its current release, its repository and its expiry. */
function renderSummary(live, name, details) {
  const [git, expires] = [live.named("git", name), live.named("stack", name)?.expires];
  const urls = details?.urls ?? [];
  const release = details?.revisions.find(({ number }) => number === details.current_release);
  return [
    urls.length ? el("p", { class: "urls" }, urls.slice(0, MAX_URLS).map(renderUrl), urls.length > MAX_URLS ? el("span", { class: "summary" }, `and ${urls.length - MAX_URLS} more`) : null) : null,
    release ? el("p", { class: "summary" }, "Current release: ", el("strong", {}, releaseName(release)), release.author && ` by ${release.author}`, ", ", ago(release.created), " ", renderCommit(release)) : null,
    git ? el("p", { class: "summary" }, "Git: ", gitMark(git)) : null,
    expires ? el("p", { class: "summary" }, `This preview expires in ${age(Date.now() / 1000, expires)}`) : null,
  ];
}

// -------------------------------------------------------------------------------------- tabs

function listMembers(live, kind, stackName) {
  return [...live.all(kind).values()].filter((doc) => doc.stack === stackName).sort((a, b) => byName(a.name, b.name));
}

function servicesTab(container, live, name) {
  const [services, jobs] = [el("section", { "aria-label": "Services" }), el("section")];
  const usage = charts([["stacks", name]]);
  fill(container, services, jobs, usage.element);

  function show(details) {
    const members = listMembers(live, "service", name).sort((a, b) => (b.look === "bad") - (a.look === "bad"));
    const rows = members.map((doc) => ({ ...doc, ...details.services.find((item) => item.name === doc.name) }));
    const addresses = (row) => details.urls.filter(({ service }) => service === row.name).map((url) => el("div", {}, renderUrl(url)));
    const serviceRows = rows.filter((row) => !row.job).map((row) => [linkTo("service", row.name), badge(row), row.count, addresses(row), imageName(row.image), rowButtons(row.offers)]);
    const jobRows = rows.filter((row) => row.job).map((row) => [linkTo("service", row.name), row.job.schedule, row.job.last, nextRun(row.job.next), rowButtons(row.offers)]);
    refill(services, serviceRows.length ? dataTable(["Service", "State", "Tasks", "URL or port", "Image", ""], serviceRows) : null);
    refill(jobs, jobRows.length ? [el("h2", {}, "Jobs"), dataTable(["Job", "Schedule", "Last run", "Next run", ""], jobRows)] : null);
  }
  return { show, close: usage.close };
}

function releasesTab(container, live, name) {
  const row = (release, details) => [
    el("div", { class: "prose" }, el("strong", {}, releaseName(release)), release.message ? el("div", { class: "summary" }, release.what) : null),
    release.author,
    ago(release.created),
    renderCommit(release),
    el("div", { class: "prose" }, release.number === details.current_release ? "current" : release.outcome, release.failure ? el("div", { class: "problem" }, abbreviate(release.failure)) : null),
    el("div", { class: "buttons" }, details.can_read_logs ? revisionLogsLink(release.number, `/stack/${encodeURIComponent(name)}/logs`) : null, rowButtons(release.offers)),
  ];
  fill(container);
  const heads = ["Release", "Author", "Deployed", "Commit", "Outcome", ""];
  return { show: (details) => refill(container, dataTable(heads, details.revisions.map((release) => row(release, details)))) };
}

function logsTab(container, live, name) {
  let logs;
  fill(container);
  function show(details) {
    if (!details.can_read_logs) return refill(container, el("p", { class: "summary" }, "You may not read the logs of this stack."));
    if (!logs) fill(container, (logs = logView(live, { stack: name })).element);
  }
  return { show, close: () => logs?.close() };
}

function dataTab(container, live, name) {
  const [volumes, files] = [el("div"), el("div")];
  fill(container, volumes, files);
  function show() {
    const rows = listMembers(live, "file", name).map((file) => [linkTo("file", file.name), file.is_secret ? "secret" : "config", ago(file.created)]);
    refill(files, section("Configs and secrets", ["Name", "Kind", "Created"], rows, "This stack has no configs or secrets."));
  }
  return { show, close: stackVolumes(volumes, live, name).close };
}

function settingsTab(container, live, name) {
  const [title, removal] = [el("h2"), el("section")];
  const file = maskedFile("Stack file");
  const git = gitDetails(live, name);
  fill(container, git.element, el("section", {}, title, file.element), removal);
  function show(details) {
    git.update();
    fill(title, `Stack file (revision ${details.revision})`);
    file.show(details.file, details.masked_file);
    refill(removal, details.removal && [el("h2", {}, "Remove the stack"), el("p", { class: "summary" }, "This stops its services. The data in its volumes is preserved."), buttons([details.removal])]);
  }
  return { show, close: git.close };
}
