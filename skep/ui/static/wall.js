// The wall display: large cells and no interaction required.

import { el, fill, setText } from "./dom.js";
import { healthSummary, totals } from "./home.js";
import { nodeView } from "./map.js";

const MAX_PROBLEMS = 8;

export function wall(main, live) {
  const headline = el("h1");
  const summary = el("p", { class: "summary" });
  const nodes = nodeView(live, true);
  const services = el("ul", { class: "legend" });
  const problems = el("ul", { class: "troubles" });
  const leave = el("a", { href: "/" }, "Overview");
  const fullScreen = el("button", { type: "button", on: { click: () => main.requestFullscreen() } }, "Full screen");
  fill(main, el("section", { class: "headline" }, headline, summary), problems, nodes.element, services, el("div", { class: "buttons" }, fullScreen, leave));
  document.body.classList.add("wall");
  // Keep the screen on if the browser supports it.
  const wakeLock = navigator.wakeLock?.request("screen").catch(() => null);

  const update = (changes) => {
    setText(headline, healthSummary(live));
    setText(summary, totals(live));
    nodes.update(changes);
    const all = [...live.all("service").values()];
    const failing = all.filter((service) => service.look === "bad").slice(0, MAX_PROBLEMS);
    fill(problems, failing.map((service) => el("li", {}, el("strong", {}, service.name), ` ${service.words}`)));
    fill(services, all.map((service) => el("li", { data: { colour: service.colour ?? 0 } }, el("span", { class: "swatch", "aria-hidden": "true" }), `${service.name} ${service.count}`)));
  };
  update(null);
  update.close = () => {
    document.body.classList.remove("wall");
    wakeLock?.then((lock) => lock?.release());
  };
  return update;
}
