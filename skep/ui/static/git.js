// The stacks that follow a Git repository: their marks on the overview, and the section on a stack's page.

import { alertBox } from "./advice.js";
import { age, byName, el, fill, pluralize, setText } from "./dom.js";
import { buttons } from "./forms.js";
import { poll } from "./page.js";
import { abbreviate } from "./values.js";

// With more stacks than this, the overview only counts those that are up to date.
const MARK_LIMIT = 6;
// A change of the state reloads the offers at once.
const OFFERS_INTERVAL_MS = 60_000;
const RANKS = { bad: 0, busy: 1, good: 2 };

const state = (git) => el("span", { data: { look: git.look }, title: git.messages?.join("\n") }, el("span", { class: "words" }, git.words));

/** Renders a stack's reference, deployed commit and state on one line. */
export function gitMark(git) {
  return [git.commit ? `${git.reference} at ${git.commit}` : git.reference, " · ", state(git)];
}

/** Returns whether a change to a document is more than a new time of its last poll. */
export function isNews({ now, before }) {
  return JSON.stringify({ ...now, polled: 0 }) !== JSON.stringify({ ...before, polled: 0 });
}

/** Creates the overview's list of stacks that follow a repository, with problems first. */
export function gitOverview(live) {
  const list = el("ul");
  const element = el("section", { class: "git", "aria-labelledby": "git-title" }, el("h2", { id: "git-title" }, "Deploys from Git"), list);
  function update() {
    const all = [...live.all("git").values()].sort((a, b) => RANKS[a.look] - RANKS[b.look] || byName(a.name, b.name));
    const shown = all.length > MARK_LIMIT ? all.filter((git) => git.look !== "good").slice(0, MARK_LIMIT) : all;
    const behind = all.slice(shown.length).filter((git) => git.look !== "good").length;
    const current = all.length - shown.length - behind;
    const rest = [behind && `${behind} more not up to date`, current && `${pluralize(current, "stack")} up to date`].filter(Boolean);
    element.hidden = !all.length;
    fill(
      list,
      shown.map((git) => el("li", {}, el("a", { href: `/stack/${encodeURIComponent(git.name)}` }, git.name), " ", gitMark(git))),
      rest.length ? el("li", {}, el("a", { href: "/stacks" }, rest.join(", "))) : null,
    );
  }
  return { element, update };
}

/**
 * Creates the section of a stack's settings, or with `onlyProblems`, an alert for when it does not keep up with its
 * repository. The caller must call `close`.
 */
export function gitDetails(live, name, { onlyProblems = false } = {}) {
  const element = el("section", { class: "git", "aria-label": onlyProblems ? "Problem with Git" : "Deploys from Git" });
  const polled = el("span");
  const controls = el("div");
  const offers = poll(controls, "following", { ref: name }, (data) => buttons(data.offers), OFFERS_INTERVAL_MS);
  let shown = null;
  function showAge() {
    const time = live.named("git", name)?.polled;
    setText(polled, time ? `${age(time)} ago` : "none");
  }
  function update() {
    const git = live.named("git", name);
    if (shown && !isNews({ now: git, before: shown.git })) return;
    shown = { git };
    offers.refresh();
    if (onlyProblems) return fill(element, git?.is_interrupted ? alertBox(git.look, abbreviate(`Deploys from Git: ${git.messages?.[0] ?? git.words}.`), "", controls) : null);
    if (!git) return fill(element, controls);
    const facts = [
      ["State", state(git)],
      ["Follows", git.source],
      ["Grant", git.grant ?? "unknown"],
      ["Deployed commit", git.commit ?? "none"],
      ["Latest commit", git.head ?? "unknown"],
      ["Last successful poll", polled],
    ];
    showAge();
    fill(
      element,
      el("div", { class: "heading" }, el("h2", {}, "Deploys from Git"), controls),
      el("dl", { class: "facts" }, facts.map(([title, value]) => el("div", {}, el("dt", {}, title), el("dd", {}, value)))),
      (git.messages ?? []).map((text) => el("p", { class: git.look === "bad" ? "problem" : null }, abbreviate(text))),
    );
  }
  const timer = setInterval(showAge, 1000);
  update();
  function close() {
    clearInterval(timer);
    offers.close();
  }
  return { element, update, close };
}
