// Finds anything by its name. "/" jumps here.

import { ask } from "./ask.js";
import { byName, el, fill, keepFocus } from "./dom.js";

const FOUND_LIMIT = 12;
const KINDS = ["service", "node", "stack", "network", "file", "task"];

/** The field in the bar. `pages` are those of the menu: titles by address. */
export function search(live, pages, open) {
  const input = el("input", {
    type: "search",
    placeholder: "Find by name",
    "aria-label": "Find by name",
    role: "combobox",
    "aria-expanded": "false",
    "aria-controls": "found",
    autocomplete: "off",
  });
  const list = el("ul", { id: "found", role: "listbox", hidden: true });
  let found = [];
  // They aren't part of the live state.
  let volumes = [];
  let chosen = 0;
  let back = () => {};
  const menu = Object.entries(pages).map(([address, name]) => ({ name, address, kind: "page" }));

  function show() {
    const wanted = input.value.trim().toLowerCase();
    found = wanted ? matches([...menu, ...KINDS.flatMap((kind) => [...live.all(kind).values()]), ...volumes], wanted) : [];
    chosen = Math.min(chosen, Math.max(0, found.length - 1));
    list.hidden = !found.length;
    input.setAttribute("aria-expanded", String(!list.hidden));
    fill(
      list,
      found.map((each, place) =>
        el(
          "li",
          { role: "option", id: `found-${place}`, "aria-selected": String(place === chosen), on: { mousedown: () => go(each) } },
          el("span", {}, each.name),
          el("small", {}, each.kind === "file" ? (each.is_secret ? "secret" : "config") : each.kind),
        ),
      ),
    );
    if (found.length) input.setAttribute("aria-activedescendant", `found-${chosen}`);
    else input.removeAttribute("aria-activedescendant");
  }

  function go(thing) {
    input.value = "";
    show();
    open(addressOf(live, thing));
  }

  input.addEventListener("focus", async () => {
    const all = await ask("volumes").catch(() => []);
    volumes = all.map(({ name }) => ({ name, kind: "volume" }));
  });
  input.addEventListener("input", () => {
    chosen = 0;
    show();
  });
  input.addEventListener("blur", () => {
    list.hidden = true;
  });
  input.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && found[chosen]) go(found[chosen]);
    else if (event.key === "Escape") {
      input.value = "";
      input.blur();
      back();
    } else if (event.key === "ArrowDown") chosen = Math.min(chosen + 1, found.length - 1);
    else if (event.key === "ArrowUp") chosen = Math.max(chosen - 1, 0);
    else return;
    event.preventDefault();
    show();
  });
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.closest("input, textarea, select, .terminal")) return;
    event.preventDefault();
    back = keepFocus(document.getElementById("main"));
    input.focus();
  });
  return el("div", { class: "search" }, input, list);
}

/** Things whose name has the text in it: first the one that is called so, then those that begin with it. */
function matches(things, wanted) {
  const found = [];
  for (const each of things) {
    const at = each.name.toLowerCase().indexOf(wanted);
    if (at >= 0) found.push([each.name.length === wanted.length ? -1 : Math.sign(at), each]);
  }
  return found.sort((a, b) => a[0] - b[0] || byName(a[1].name, b[1].name)).slice(0, FOUND_LIMIT).map((each) => each[1]);
}

/** The address of a thing's page. */
function addressOf(live, thing) {
  if (thing.address) return thing.address;
  if (thing.kind === "task") return `/service/${encodeURIComponent(live.all("service").get(thing.service)?.name ?? thing.service)}`;
  if (thing.kind === "volume") return "/volumes";
  return `/${thing.kind}/${encodeURIComponent(thing.name)}`;
}
