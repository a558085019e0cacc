// Application shell: login, the top bar, the menu, and routing.

import { hosts, notifications, users } from "./admin.js";
import { backups } from "./backups.js";
import { deploy } from "./deploy.js";
import { byName, el, fill, focusHeading, refill, restoreFocus, focusKey, setText } from "./dom.js";
import { dismiss } from "./forms.js";
import { Live } from "./live.js";
import { logIn } from "./login.js";
import { logs } from "./logpage.js";
import { home, rateHealth } from "./home.js";
import { images } from "./images.js";
import { file, list, listStacks, network } from "./lists.js";
import { service } from "./service.js";
import { node } from "./node.js";
import { operations } from "./operations.js";
import { restricted, status } from "./page.js";
import { search } from "./search.js";
import { stack } from "./stack.js";
import { terminal } from "./terminal.js";
import { volume, volumes } from "./volumes.js";
import { wall } from "./wall.js";

/**
 * Views by first path segment. Each is called with its container, the live state and the remaining segments.
 * It returns an update function that receives each batch of changes and may have a `close` method for cleanup.
 */
const VIEWS = {
  "": home,
  service,
  node,
  stack,
  network,
  file,
  volume,
  volumes,
  images,
  operations,
  backups,
  hosts,
  logs,
  notifications,
  users,
  terminal: restricted("terminal", "Terminal", terminal),
  deploy: restricted("deploy", "Deploy", deploy),
  wall,
  nodes: list("nodes"),
  stacks: list("stacks"),
  networks: list("networks"),
  files: list("files"),
};
/** The menu's pages by group. The stacks follow the first group. */
const MENU = {
  "": { "/": "Overview", "/stacks": "Stacks" },
  Applications: { "/logs": "Logs", "/hosts": "Hostnames", "/images": "Images", "/files": "Configs & secrets" },
  Data: { "/volumes": "Volumes", "/backups": "Backups" },
  Cluster: { "/nodes": "Nodes", "/networks": "Networks", "/operations": "Operations" },
  Administration: { "/users": "Users", "/notifications": "Notifications" },
};
// With more stacks than this, the menu lists only those that are not healthy.
const MENU_STACKS_LIMIT = 8;
// The menu entries of the views that have none of their own.
const PARENTS = new Map(Object.entries({ service: "/", stack: "/stacks", deploy: "/stacks", node: "/nodes", network: "/networks", file: "/files", volume: "/volumes" }));

const live = new Live();
const bar = document.getElementById("bar");
const menu = document.getElementById("pages");
const main = document.getElementById("main");
const notice = document.getElementById("notice");
let update = () => {};
let isShown = false;

function showLoginPrompt({ problem, command }) {
  fill(main, el("section", { class: "card narrow" }, el("h1", {}, "Login required"), el("p", {}, `${problem}:`), el("pre", {}, command)));
}

/** Decodes a path segment, or returns it unchanged if it contains an invalid escape. */
function decodeSegment(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** Renders the view for the current URL. */
function show() {
  const [, kind = "", ...rest] = location.pathname.split("/").map(decodeSegment);
  const view = Object.hasOwn(VIEWS, kind) ? VIEWS[kind] : null;
  const close = update.close;
  update = () => {};
  close?.();
  dismiss();
  document.getElementById("menu").ariaExpanded = "false";
  markCurrent();
  document.title = [rest[0], live.named("cluster", "cluster")?.name, "Skep"].filter(Boolean).join(" · ");
  main.replaceChildren();
  main.dataset.view = kind || "home";
  if (view) update = view(main, live, ...rest) ?? update;
  else fill(main, el("p", {}, "Page not found. ", el("a", { href: "/" }, "Go to the overview")));
}

/** Navigates to a path without reloading the page. */
export function open(path) {
  // Save the focus so that it can be restored on back navigation.
  history.replaceState({ focus: focusKey() }, "");
  if (path !== location.pathname + location.search + location.hash) history.pushState(null, "", path);
  show();
  focusHeading(main);
  scrollTo(0, 0);
}

document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href^='/'], a[href^='#']");
  if (!link || event.defaultPrevented || link.target || event.ctrlKey || event.metaKey || event.shiftKey || event.button) return;
  event.preventDefault();
  const href = link.getAttribute("href");
  if (href.startsWith("/")) {
    open(href);
    return;
  }
  const target = document.querySelector(href);
  if (!target) return;
  focusHeading(target);
  target.scrollIntoView();
});
addEventListener("popstate", ({ state }) => {
  show();
  restoreFocus(state?.focus ?? "");
  document.activeElement.scrollIntoView({ block: "nearest" });
});
// Opening a login link in the same tab changes only the hash, which does not reload the page.
addEventListener("hashchange", () => location.hash.startsWith("#login=") && location.reload());
// Canvases must be redrawn when the theme changes.
addEventListener("themed", () => {
  if (!isShown || document.getElementById("dialog").open) return;
  const key = focusKey();
  show();
  if (document.activeElement === document.body) restoreFocus(key);
});
addEventListener("goto", (event) => open(event.detail));

/** Marks the menu entry of the current page, or else that of its parent. */
function markCurrent() {
  const [, kind = "", ref = ""] = location.pathname.split("/");
  const stackName = kind === "service" ? live.named("service", decodeSegment(ref))?.stack : kind === "stack" && decodeSegment(ref);
  const links = [...menu.querySelectorAll("a")];
  const find = (path) => links.find((link) => link.pathname === path);
  const current = (stackName && find(`/stack/${encodeURIComponent(stackName)}`)) || find(`/${kind}`) || find(PARENTS.get(kind));
  for (const link of links) link.ariaCurrent = link !== current ? null : link.pathname === location.pathname ? "page" : "true";
}

/** Fills the top bar and the menu, and returns a function that updates them. */
function showBar() {
  const name = el("span", { class: "cluster" });
  const health = el("a", { href: "/", class: "health" });
  const identity = el("span", { class: "who" });
  const stacks = el("div", { class: "stacks" });
  const groups = Object.entries(MENU).map(([title, pages]) =>
    el("div", {}, title ? el("small", {}, title) : null, Object.entries(pages).map(([href, text]) => el("a", { href }, text)), title ? null : stacks),
  );
  // On a small screen, the menu is behind this button.
  const toggle = el("button", { id: "menu", "aria-expanded": "false", "aria-controls": "pages" }, "Menu");
  toggle.addEventListener("click", () => (toggle.ariaExpanded = String(toggle.ariaExpanded !== "true")));
  const brand = el("a", { href: "/", class: "brand" }, el("img", { src: "/page/skep.svg", alt: "", width: 22, height: 22 }), "Skep");
  fill(bar, brand, name, health, search(live, Object.assign({}, ...Object.values(MENU)), open), identity, toggle);
  fill(menu, groups);
  let shownStacks = "";
  return () => {
    setText(name, live.named("cluster", "cluster")?.name ?? "");
    setText(identity, [...new Set([live.me.user, live.me.role])].join(", "));
    health.hidden = !live.isConnected;
    refill(health, status(rateHealth(live)));
    for (const link of menu.querySelectorAll("a")) link.hidden = live.me.hidden_pages.includes(link.pathname);
    for (const group of groups) group.hidden = !group.querySelector("a:not([hidden])");
    const all = listStacks(live).sort((a, b) => byName(a.name, b.name));
    const listed = all.filter(({ look }) => all.length <= MENU_STACKS_LIMIT || !["good", ""].includes(look)).slice(0, MENU_STACKS_LIMIT);
    const key = listed.map((item) => `${item.name} ${item.look}`).join();
    if (key === shownStacks) return;
    shownStacks = key;
    fill(stacks, listed.map((item) => el("a", { href: `/stack/${encodeURIComponent(item.name)}`, data: { look: item.look } }, item.name)));
    markCurrent();
  };
}

function showNotice() {
  const warning = live.isConnected ? live.named("cluster", "cluster")?.trouble : "Connecting…";
  notice.hidden = !warning;
  setText(notice, warning ? (live.isConnected ? `Data may be out of date: ${warning}` : warning) : "");
}

async function start() {
  const loginError = await logIn();
  if (loginError) {
    showLoginPrompt(loginError);
    return;
  }
  const updateBar = showBar();
  live.listen((changes) => {
    updateBar();
    showNotice();
    if (!isShown && live.isConnected) {
      isShown = true;
      show();
    } else if (isShown) {
      update(changes);
    }
  });
  // Reload on logout to clear everything that this user could see.
  live.connect(() => location.reload());
}

start();
