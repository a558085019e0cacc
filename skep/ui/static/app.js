// The page as a whole: logging in, the bar at the top, and the view that the address names.

import { deploy } from "./deploy.js";
import { el, fill, focusHeading, focusOn, focusSign, say } from "./dom.js";
import { Live } from "./live.js";
import { logIn } from "./login.js";
import { home } from "./home.js";
import { file, images, list, network, volumes } from "./lists.js";
import { service } from "./service.js";
import { node } from "./node.js";
import { search } from "./search.js";
import { stack } from "./stack.js";
import { terminal } from "./terminal.js";
import { wall } from "./wall.js";

/**
 * Views by the first part of their address. Each is called with its element, the live state and the
 * rest of the address, and returns a function that takes the changes of each batch. That may have a
 * `close`, for when the view is left.
 */
const VIEWS = {
  "": home,
  service,
  node,
  stack,
  network,
  file,
  volumes,
  images,
  terminal,
  deploy,
  wall,
  nodes: list("nodes"),
  stacks: list("stacks"),
  networks: list("networks"),
  files: list("files"),
};
const MENU = { "/": "Overview", "/stacks": "Stacks", "/networks": "Networks", "/files": "Configs & secrets", "/volumes": "Volumes", "/images": "Images" };

const live = new Live();
const bar = document.getElementById("bar");
const main = document.getElementById("main");
const notice = document.getElementById("notice");
let update = () => {};
let isShown = false;

function askForLink({ problem, command }) {
  fill(main, el("section", { class: "card narrow" }, el("h1", {}, "Please log in"), el("p", {}, `${problem}:`), el("pre", {}, command)));
}

/** A part of an address as text, also if someone has typed a "%" into it. */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** Shows the view of the present address. */
function show() {
  const [, kind = "", ...rest] = location.pathname.split("/").map(decoded);
  const view = Object.hasOwn(VIEWS, kind) ? VIEWS[kind] : null;
  const close = update.close;
  update = () => {};
  close?.();
  document.getElementById("dialog").close();
  for (const link of bar.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === `/${kind}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = [rest[0], live.named("cluster", "cluster")?.name, "Skep"].filter(Boolean).join(" · ");
  main.replaceChildren();
  main.dataset.view = kind || "home";
  if (view) update = view(main, live, ...rest) ?? update;
  else fill(main, el("p", {}, "There is no such page. ", el("a", { href: "/" }, "Go to the overview")));
}

/** Opens an address of this page without loading it again. */
export function open(address) {
  // For when the user comes back.
  history.replaceState({ focus: focusSign() }, "");
  if (address !== location.pathname) history.pushState(null, "", address);
  show();
  focusHeading(main);
  scrollTo(0, 0);
}

document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href^='/'], a[href^='#']");
  if (!link || event.defaultPrevented || link.target || event.ctrlKey || event.metaKey || event.shiftKey || event.button) return;
  event.preventDefault();
  const place = link.getAttribute("href");
  if (place.startsWith("/")) {
    open(place);
    return;
  }
  const part = document.querySelector(place);
  if (!part) return;
  focusHeading(part);
  part.scrollIntoView();
});
addEventListener("popstate", ({ state }) => {
  show();
  focusOn(state?.focus ?? "");
  document.activeElement.scrollIntoView({ block: "nearest" });
});
// A new link in the same tab doesn't load the page by itself.
addEventListener("hashchange", () => location.hash.startsWith("#login=") && location.reload());
// Pictures are drawn in the colours of the theme.
addEventListener("themed", () => {
  if (!isShown) return;
  const sign = focusSign();
  show();
  if (document.activeElement === document.body) focusOn(sign);
});
addEventListener("goto", (event) => open(event.detail));

function showBar() {
  const name = el("span", { class: "cluster" });
  const who = el("span", { class: "who" });
  fill(
    bar,
    el("a", { href: "/", class: "brand" }, el("img", { src: "/page/skep.svg", alt: "", width: 22, height: 22 }), "Skep"),
    name,
    el("nav", { "aria-label": "Things" }, Object.entries(MENU).map(([href, text]) => el("a", { href }, text))),
    search(live, MENU, open),
    who,
  );
  return () => {
    say(name, live.named("cluster", "cluster")?.name ?? "");
    say(who, [...new Set([live.me.user, live.me.role])].join(", "));
  };
}

function showNotice() {
  const trouble = live.isConnected ? live.named("cluster", "cluster")?.trouble : "Connecting …";
  notice.hidden = !trouble;
  say(notice, trouble ? (live.isConnected ? `This may be outdated: ${trouble}` : trouble) : "");
}

async function start() {
  const missing = await logIn();
  if (missing) {
    askForLink(missing);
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
  // Nothing that this user saw stays behind.
  live.connect(() => location.reload());
}

start();
