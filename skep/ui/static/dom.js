// Elements, and the words and numbers in them. Text never becomes markup: everything that users or
// programs wrote goes through `el`, which makes text nodes.

/**
 * An element with attributes and children. `on` holds listeners, `data` data attributes; a property
 * that is null, undefined or false is left out. Children are elements, text, or lists of both.
 */
export function el(tag, given = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(given)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on") {
      for (const [type, listener] of Object.entries(value)) made.addEventListener(type, listener);
    } else if (name === "data") {
      Object.assign(made.dataset, value);
    } else if (name === "href") {
      made.setAttribute("href", safe(String(value)));
    } else {
      made.setAttribute(name, value === true ? "" : String(value));
    }
  }
  made.append(...children.flat(Infinity).filter((each) => each !== null && each !== undefined && each !== false));
  return made;
}

/** An address that can't run a script: a path of this page, or http(s). */
function safe(address) {
  return /^(\/(?![/\\])|#|https?:\/\/)/.test(address) ? address : "#";
}

/** Sets an element's text where it has changed, which keeps selections and spares the browser work. */
export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Replaces all children. The focus stays on what it was on, also if that is made again. */
export function fill(element, ...children) {
  const back = element.contains(document.activeElement) ? keepFocus(element) : null;
  element.replaceChildren(...children.flat(Infinity).filter((each) => each !== null && each !== undefined && each !== false));
  back?.();
}

const FOCUSABLE = "a[href], button, input, select, textarea, summary, [tabindex]";

/** Distinguishes what has the focus from the rest of the page: by its text, and by the row that it is in. */
export function focusSign(element = document.activeElement) {
  if (element === document.body) return "";
  const row = element.closest("tr, li, .finding");
  return [element.tagName, element.ariaLabel ?? element.textContent, element.getAttribute("href"), row?.firstElementChild.textContent].join("\n");
}

/** Gives the focus to what has this sign, or else to the heading that it was below. */
export function focusOn(sign, room = document.getElementById("main")) {
  const found = [...room.querySelectorAll(FOCUSABLE)].find((each) => focusSign(each) === sign);
  if (found) found.focus({ preventScroll: true });
  else focusHeading(room);
}

export function focusHeading(room) {
  const heading = room.closest("section, main")?.querySelector("h1, h2") ?? document.querySelector("main h1");
  if (!heading) return;
  heading.tabIndex = -1;
  heading.focus({ preventScroll: true });
}

/** Remembers the focus. What it returns gives it back if it is lost by then. */
export function keepFocus(room) {
  const focused = document.activeElement;
  const sign = focusSign(focused);
  return () => {
    if (document.activeElement !== document.body) return;
    if (focused.isConnected) focused.focus({ preventScroll: true });
    if (document.activeElement === document.body) focusOn(sign, room);
  };
}

/** A table with heads. On phones each row is a card, whose cells name their heads; see the styles. */
export function table(heads, body) {
  const row = el("tr", {}, heads.map((each) => (each ? el("th", { scope: "col" }, each) : el("td"))));
  const made = el("table", { class: "list" }, el("thead", {}, row), body);
  heads.forEach((each, place) => each && made.style.setProperty(`--head-${place + 1}`, JSON.stringify(each)));
  return el("div", { class: "scroll" }, made);
}

/** Compares names, by the numbers in them: "w2" comes before "w10". */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** "1 task", "3 tasks", "2 registries". */
export function counted(number, noun) {
  const several = noun.endsWith("ry") ? `${noun.slice(0, -1)}ies` : `${noun}s`;
  return `${number.toLocaleString("en")} ${number === 1 ? noun : several}`;
}

/** How long ago a Unix time was: "12 s", "5 min", "3 h", "4 days". */
export function age(time, now = Date.now() / 1000) {
  const seconds = Math.max(0, now - time);
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** A time of day on this machine's clock. */
export function clock(time) {
  return new Date(time * 1000).toLocaleTimeString("en-GB");
}

/** An amount of memory or disk: "1.5 GiB". */
export function size(bytes) {
  let amount = bytes;
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (amount < 1024) return `${amount < 10 && unit !== "B" ? amount.toFixed(1) : Math.round(amount)} ${unit}`;
    amount /= 1024;
  }
  return `${amount.toFixed(1)} TiB`;
}
