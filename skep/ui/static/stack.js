// One stack: how it is as a whole, its services, their output, and its revisions.

import { finding } from "./advice.js";
import { action, ask, change, reader } from "./ask.js";
import { age, byName, el, fill, say, table } from "./dom.js";
import { cells, linkTo } from "./lists.js";
import { curves } from "./curves.js";
import { output } from "./output.js";

const RETRY_MS = 3000;

export function stack(main, live, ref) {
  const words = el("span", { class: "words" });
  const state = el("p", { class: "summary" }, words);
  const end = el("p", { class: "summary" });
  const actions = el("div", { class: "buttons" });
  const problem = el("p", { class: "problem", role: "alert" });
  const why = el("section", { "aria-label": "Why" });
  const services = el("section");
  const room = el("div");
  const revisions = el("tbody");
  const file = el("pre", { class: "file", tabindex: 0 });
  const fileTitle = el("summary");
  const used = curves([["stacks", ref]]);
  fill(
    main,
    el("nav", { "aria-label": "Path" }, el("a", { href: "/stacks" }, "Stacks")),
    el("section", { class: "headline" }, el("h1", {}, ref), state, end, actions, problem),
    why,
    services,
    used.element,
    room,
    el("section", {}, el("h2", {}, "Revisions"), table(["Revision", "Deployed", "Changes", ""], revisions)),
    el("details", {}, fileTitle, file),
  );
  let written;

  /** What comes by itself. The rest is read when it has changed. */
  function showLive() {
    const is = live.named("stack", ref);
    state.dataset.look = is?.look ?? "";
    say(words, is?.words ?? "");
    say(end, is?.expires ? `A preview, which is removed in ${age(Date.now() / 1000, is.expires)}` : "");
    const own = [...live.all("service").values()].filter((each) => each.stack === ref).sort((a, b) => byName(a.name, b.name));
    fill(
      services,
      el("h2", {}, "Services"),
      cells(["Service", "Tasks", "State"], own.map((each) => [linkTo("service", each.name), `${each.running ?? 0}/${each.desired ?? 0}`, each.words])),
    );
  }

  function show(found) {
    fill(problem);
    const may = found.can_deploy ? ["deploy", "rollback-stack", "remove-stack", "rollback", "restart-service", "start", ...live.me.may] : [];
    const back = () => change("Roll back", "rollback-stack", { ref });
    fill(
      actions,
      found.can_deploy ? linkTo("deploy", ref, "Change it") : null,
      found.revisions.length > 1 ? action(may, "Roll back", "rollback-stack", back) : null,
      action(may, "Remove", "remove-stack", () => change("Remove", "remove-stack", { ref })),
    );
    fill(why, found.story.findings.map((each) => finding(live, each, may, ref)), found.story.services.map((each) => causeOf(live, each, may)));
    fill(revisions, found.revisions.map((each) => revisionRow(ref, each)));
    say(fileTitle, `Its file, revision ${found.revision}`);
    say(file, found.file);
    if (!written && found.can_read_output) {
      written = output(live, { stack: ref });
      fill(room, written.element);
    }
  }

  showLive();
  const reading = reader(
    async () => {
      if (live.named("stack", ref)) return ask("stack", { ref });
      throw new Error(`There is no stack '${ref}'.`);
    },
    show,
    (error) => {
      fill(problem, error.message);
      if (live.named("stack", ref)) reading.again(RETRY_MS);
    },
  );
  const update = (changes) => {
    const isOurs = ({ kind, now, before }) => (kind === "stack" && (now ?? before).name === ref) || (kind === "service" && (now ?? before).stack === ref);
    if (!changes.some(isOurs)) return;
    showLive();
    reading.again();
  };
  update.close = () => {
    reading.close();
    used.close();
    written?.close();
  };
  return update;
}

/** A service that keeps the stack from being as specified. */
function causeOf(live, story, may) {
  return [el("h3", {}, linkTo("service", story.service)), story.findings.map((each) => finding(live, each, may, story.service))];
}

function revisionRow(ref, revision) {
  const back = () => change(`Go back to revision ${revision.number}`, "rollback-stack", { ref, revision: revision.number });
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, String(revision.number), revision.is_present ? el("span", { class: "tag" }, "present") : null),
    el("td", {}, `${age(revision.created)} ago`),
    el("td", {}, revision.what),
    el("td", {}, revision.can_return ? el("button", { class: "small", on: { click: back } }, "Go back") : null),
  );
}
