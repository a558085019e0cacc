// The cluster for a screen on the wall: large cells, and nothing that needs a mouse.

import { el, fill, say } from "./dom.js";
import { sentence, totals } from "./home.js";
import { nodePicture } from "./map.js";

const PROBLEMS = 8;

export function wall(main, live) {
  const headline = el("h1");
  const summary = el("p", { class: "summary" });
  const nodes = nodePicture(live, true);
  const services = el("ul", { class: "legend" });
  const problems = el("ul", { class: "troubles" });
  const leave = el("a", { href: "/" }, "Overview");
  const large = el("button", { type: "button", on: { click: () => main.requestFullscreen() } }, "Full screen");
  fill(main, el("section", { class: "headline" }, headline, summary), problems, nodes.element, services, el("div", { class: "buttons" }, large, leave));
  document.body.classList.add("wall");
  // The screen stays on, where the browser allows that.
  const awake = navigator.wakeLock?.request("screen").catch(() => null);

  const update = (changes) => {
    say(headline, sentence(live));
    say(summary, totals(live));
    nodes.update(changes);
    const all = [...live.all("service").values()];
    const worst = all.filter((each) => each.look === "bad").slice(0, PROBLEMS);
    fill(problems, worst.map((each) => el("li", {}, el("strong", {}, each.name), ` ${each.words}`)));
    fill(services, all.map((each) => el("li", { data: { colour: each.colour ?? 0 } }, el("span", { class: "swatch", "aria-hidden": "true" }), `${each.name} ${each.running ?? 0}/${each.desired ?? 0}`)));
  };
  update(null);
  update.close = () => {
    document.body.classList.remove("wall");
    awake?.then((lock) => lock?.release());
  };
  return update;
}
