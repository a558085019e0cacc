// One service: why it is as it is, its tasks, its output, and its revisions.

import { finding } from "./advice.js";
import { action, ask, change, edit, reader, showLines } from "./ask.js";
import { LOOKS } from "./cells.js";
import { age, counted, el, fill, say, size, table } from "./dom.js";
import { curves } from "./curves.js";
import { portLinks } from "./home.js";
import { linkTo } from "./lists.js";
import { output } from "./output.js";

const RETRY_MS = 3000;
// Slowness shows with time, without a change.
const PERIOD_MS = 15_000;
// More of the tasks that have ended are shown on demand.
const ENDED_SHOWN = 3;

export function service(main, live, ref) {
  const title = el("h1", {}, ref);
  const words = el("p", { class: "summary" });
  const actions = el("div", { class: "buttons" });
  const why = el("section", { "aria-label": "Why" });
  const tasks = el("tbody");
  const older = el("details", {}, el("summary"), el("div"));
  const revisions = el("tbody");
  const problem = el("p", { class: "problem", role: "alert" });
  const room = el("div");
  const facts = el("dl", { class: "facts" });
  const settings = el("pre", { class: "file", tabindex: 0, "aria-label": "Settings" });
  const parts = el("nav", { "aria-label": "Parts of this page", class: "parts" });
  const used = curves([["services", ref], ["hosts", ref], ["ports", ref]]);
  fill(
    main,
    el("section", { class: "headline" }, title, words, actions, problem, parts),
    why,
    el("section", { "aria-label": "What it is" }, facts),
    used.element,
    el("section", { id: "tasks" }, el("h2", {}, "Tasks"), table(TASK_HEADS, tasks), older),
    room,
    el("section", { id: "revisions" }, el("h2", {}, "Revisions"), table(["Revision", "Created", "Image", "Changes", ""], revisions)),
    el("section", { id: "settings" }, el("h2", {}, "Settings, as in a stack file"), settings),
  );
  let written;
  let shown = "";

  function show(story) {
    reading.again(PERIOD_MS);
    fill(problem);
    say(words, story.summary.replace(`${story.name}: `, "").replace(/; but:$/, ""));
    const is = live.named("service", ref);
    showActions(actions, is, story);
    // What is the same stays in place, and so does the focus.
    const now = JSON.stringify({ ...story, summary: "", ports: is?.ports });
    if (now === shown) return;
    shown = now;
    fill(why, story.findings.map((each) => finding(live, each, [...story.may, ...live.me.may], story.name)));
    fill(facts, factsOf(live, is, story.spec));
    say(settings, story.settings);
    const ended = story.tasks.filter(hasEnded).sort((a, b) => b.since - a.since);
    const later = ended.splice(ENDED_SHOWN);
    fill(tasks, [...story.tasks.filter((each) => !hasEnded(each)), ...ended].map((each) => taskRow(story.may, each)));
    older.hidden = !later.length;
    say(older.firstChild, counted(later.length, "earlier task"));
    fill(older.lastChild, table(TASK_HEADS, el("tbody", {}, later.map((each) => taskRow(story.may, each)))));
    fill(revisions, story.revisions.map((each) => revisionRow(ref, each)));
    const shownParts = { tasks: "Tasks", output: story.may.includes("output") && "Output", revisions: "Revisions", settings: "Settings" };
    fill(parts, Object.entries(shownParts).map(([id, text]) => text && el("a", { href: `#${id}` }, text)));
    if (!written && story.may.includes("output")) {
      written = output(live, { service: ref });
      fill(room, written.element);
    }
  }

  const reading = reader(
    () => ask("service", { ref }),
    show,
    (error) => {
      if (shown && !live.named("service", ref)) {
        fill(main, el("h1", {}, ref), el("p", { class: "summary" }, "This service was removed."));
        return;
      }
      fill(problem, error.message);
      reading.again(RETRY_MS);
    },
  );
  const update = (changes) => {
    const id = live.named("service", ref)?.id;
    const isOurs = (each) => each.id === id || (each.kind === "task" && (each.now ?? each.before).service === id);
    if (changes.some(isOurs)) reading.again();
  };
  update.close = () => {
    reading.close();
    used.close();
    written?.close();
  };
  return update;
}

/** What the user may do with a service now. Fields stay as they are until that changes. */
function showActions(actions, is, { name: ref, may, spec }) {
  const isPaused = Boolean(is?.update?.state.endsWith("paused"));
  const shown = [is?.revision, isPaused, ...may].join();
  if (actions.dataset.shown === shown) return;
  actions.dataset.shown = shown;
  const isJob = is?.mode?.endsWith("job");
  const make = (text, what) => action(may, text, what, () => change(text, what, { ref }));
  fill(
    actions,
    may.includes("scale") && is?.mode === "replicated" ? scaleForm(ref, is) : null,
    action(may, "Image and environment", "edit", () => edit("Change the service", "edit", { ref }, fieldsOf(spec))),
    isPaused ? make("Resume the update", "resume") : null,
    isJob ? null : [make("Roll back", "rollback"), make("Restart", "restart-service")],
    isJob ? [make("Run now", "start"), spec.schedule ? [make("Pause", "pause"), make("Resume", "resume")] : null] : null,
    make("Remove", "remove"),
  );
}

/** What a service is: its stack, its addresses, and the settings that people look for. */
function factsOf(live, is, spec) {
  const run = spec.task?.run ?? {};
  const most = spec.task?.limits ?? {};
  const mounts = (run.mounts ?? []).map((each) => `${each.source || "temporary"} at ${each.target}`);
  const hosts = (spec.routes ?? []).map((each) => each.host);
  const limits = [
    most.cpu_nano ? counted(most.cpu_nano / 1e9, "processor") : "",
    most.memory_bytes ? size(most.memory_bytes) : "",
  ];
  const said = {
    Stack: is?.stack ? linkTo("stack", is.stack) : "",
    Ports: is?.ports?.length ? portLinks(live, is) : "",
    "Host names": hosts.map((each) => el("a", { href: `http://${each}/`, target: "_blank", rel: "noreferrer" }, each)),
    Image: run.image,
    Command: [...(run.command ?? []), ...(run.args ?? [])].join(" "),
    Limits: limits.filter(Boolean).join(", "),
    Placement: (spec.task?.placement?.constraints ?? []).join(", "),
    Files: mounts.join(", "),
    Networks: (spec.task?.networks ?? []).map((each) => each.network).join(", "),
  };
  return Object.entries(said)
    .filter(([, value]) => (Array.isArray(value) ? value.length : value))
    .map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
}

function fieldsOf(spec) {
  const run = spec.task?.run ?? {};
  const env = (run.env ?? []).map((each) => each.join("="));
  return [
    { name: "image", label: "Image", value: run.image },
    { name: "env", label: "Environment, a KEY=VALUE on each line", value: env.join("\n"), rows: Math.min(12, env.length + 2) },
  ];
}

const TASK_HEADS = ["Task", "State", "Node", "Revision", "Since", "Message", ""];
const hasEnded = (task) => ["failed", "done"].includes(task.look);

function taskRow(may, task) {
  const restart = () => change("Restart", "restart", { ref: task.id });
  return el(
    "tr",
    { data: { look: task.look } },
    el("th", { scope: "row" }, task.name),
    el("td", {}, el("span", { class: `look ${task.look}` }, LOOKS[task.look])),
    el("td", {}, task.node ? el("a", { href: `/node/${encodeURIComponent(task.node)}` }, task.node) : ""),
    el("td", {}, String(task.revision)),
    el("td", {}, age(task.since)),
    el("td", { class: "message" }, task.error),
    el(
      "td",
      {},
      task.has_terminal ? [el("a", { href: `/terminal/${task.id}` }, "Terminal"), " "] : null,
      !hasEnded(task) && may.includes("restart") ? el("button", { class: "small", on: { click: restart } }, "Restart") : null,
    ),
  );
}

function revisionRow(ref, revision) {
  const back = () => change(`Go back to revision ${revision.number}`, "rollback", { ref, revision: revision.number });
  const compare = async () => {
    const { old, new: number, lines } = await ask("diff", { ref, new: revision.number });
    showLines(`Revision ${old} to ${number}`, lines.length ? lines : ["There is no difference."]);
  };
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, String(revision.number), revision.is_present ? el("span", { class: "tag" }, "runs") : null),
    el("td", {}, `${age(revision.created)} ago`),
    el("td", {}, revision.image),
    el("td", {}, revision.what),
    el("td", {}, revision.number > 1 ? el("button", { class: "small", on: { click: compare } }, "Compare") : null, " ", revision.can_return ? el("button", { class: "small", on: { click: back } }, "Go back") : null),
  );
}

function scaleForm(ref, is) {
  const input = el("input", { type: "number", min: 0, value: is.desired ?? 0, "aria-label": "Replicas" });
  const scale = (event) => {
    event.preventDefault();
    change(`Scale to ${counted(Number(input.value), "replica")}`, "scale", { ref, replicas: Number(input.value) });
  };
  return el("form", { on: { submit: scale } }, input, el("button", {}, "Scale"));
}
