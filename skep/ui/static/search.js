// Search by name. Press "/" to focus the search box.

import { query } from "./api.js";
import { byName, el, fill, saveFocus } from "./dom.js";

const MAX_RESULTS = 12;
const KINDS = ["service", "node", "stack", "network", "file", "task"];

/** Creates the search box. `pages` maps the menu's paths to their titles. */
export function search(live, pages, open) {
  const input = el("input", {
    type: "search",
    placeholder: "Search by name",
    "aria-label": "Search by name",
    role: "combobox",
    "aria-expanded": "false",
    "aria-controls": "found",
    autocomplete: "off",
  });
  const list = el("ul", { id: "found", role: "listbox", hidden: true });
  let results = [];
  // Volumes are not part of the live state, so they are fetched on focus.
  let volumes = [];
  let selected = 0;
  let restore = () => {};
  const menu = Object.entries(pages).map(([address, name]) => ({ name, address, kind: "page" }));

  function show() {
    const text = input.value.trim().toLowerCase();
    results = text ? matches([...menu.filter(({ address }) => !live.me.hidden_pages.includes(address)), ...KINDS.flatMap((kind) => [...live.all(kind).values()]), ...volumes], text) : [];
    selected = Math.min(selected, Math.max(0, results.length - 1));
    list.hidden = !results.length;
    input.setAttribute("aria-expanded", String(!list.hidden));
    fill(
      list,
      results.map((item, index) =>
        el(
          "li",
          { role: "option", id: `found-${index}`, "aria-selected": String(index === selected), on: { mousedown: () => navigate(item) } },
          el("span", {}, item.name),
          el("small", {}, item.kind === "file" ? (item.is_secret ? "secret" : "config") : item.kind),
        ),
      ),
    );
    if (results.length) input.setAttribute("aria-activedescendant", `found-${selected}`);
    else input.removeAttribute("aria-activedescendant");
  }

  function navigate(item) {
    input.value = "";
    show();
    open(pathOf(live, item));
  }

  input.addEventListener("focus", async () => {
    const all = await query("volumes").then((data) => data.volumes, () => []);
    volumes = all.map(({ name }) => ({ name, kind: "volume" }));
  });
  input.addEventListener("input", () => {
    selected = 0;
    show();
  });
  input.addEventListener("blur", () => {
    list.hidden = true;
  });
  input.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && results[selected]) navigate(results[selected]);
    else if (event.key === "Escape") {
      input.value = "";
      input.blur();
      restore();
    } else if (event.key === "ArrowDown") selected = Math.min(selected + 1, results.length - 1);
    else if (event.key === "ArrowUp") selected = Math.max(selected - 1, 0);
    else return;
    event.preventDefault();
    show();
  });
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.closest("input, textarea, select, .terminal")) return;
    event.preventDefault();
    restore = saveFocus(document.getElementById("main"));
    input.focus();
  });
  return el("div", { class: "search" }, input, list);
}

/** Returns the items with names that contain the text: exact matches first, then prefix matches. */
function matches(items, text) {
  const results = [];
  for (const item of items) {
    const offset = item.name.toLowerCase().indexOf(text);
    if (offset >= 0) results.push([item.name.length === text.length ? -1 : Math.sign(offset), item]);
  }
  return results.sort((a, b) => a[0] - b[0] || byName(a[1].name, b[1].name)).slice(0, MAX_RESULTS).map((result) => result[1]);
}

/** Returns the path of an item's page. */
function pathOf(live, item) {
  if (item.address) return item.address;
  if (item.kind === "task") return `/service/${encodeURIComponent(live.all("service").get(item.service)?.name ?? item.service)}`;
  return `/${item.kind}/${encodeURIComponent(item.name)}`;
}
