// Writes stack files for those who don't: complete ones to begin with, and services from a form.

import { el } from "./dom.js";

/** Complete files, by what they are for. */
const EXAMPLES = {
  "A web page": "web-page.yaml",
  PostgreSQL: "postgresql.yaml",
  Grafana: "grafana.yaml",
  "A program without a container": "program.yaml",
};
const SECTION = /^\S/;

/** Buttons that begin a file, each with a password that no other has. */
export function examples(use) {
  const begin = async (name) => {
    const text = await (await fetch(`/page/${name}`)).text();
    use(text.replace("PASSWORD\n", `${password()}\n`));
  };
  return Object.entries(EXAMPLES).map(([title, name]) => el("button", { class: "small", type: "button", on: { click: () => begin(name) } }, title));
}

function password() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (each) => each.toString(16).padStart(2, "0")).join("");
}

/** A form whose service is added to a file. */
export function serviceForm(file) {
  const field = (label, given = {}) => el("input", { "aria-label": label, placeholder: label, ...given });
  const name = field("Name", { required: true, pattern: "[a-z0-9][a-z0-9_\\-]*" });
  const image = field("Image", { required: true });
  const port = field("Port in the container", { type: "number", min: 1, max: 65535 });
  const published = field("Published port", { type: "number", min: 1, max: 65535 });
  const replicas = field("Replicas", { type: "number", min: 0, value: 1 });
  const env = el("textarea", { "aria-label": "Environment, a KEY=VALUE on each line", placeholder: "KEY=VALUE", rows: 2, spellcheck: "false" });
  const add = (event) => {
    event.preventDefault();
    const variables = env.value.split("\n").filter((each) => each.trim());
    file.value = withService(file.value, name.value, [
      `image: ${quoted(image.value)}`,
      ...(port.value ? ["ports:", `  - "${published.value ? `${published.value}:` : ""}${port.value}"`] : []),
      ...(variables.length ? ["environment:", ...variables.map((each) => `  - ${quoted(each)}`)] : []),
      ...(replicas.value === "1" ? [] : ["deploy:", `  replicas: ${Number(replicas.value)}`]),
    ]);
    event.target.reset();
  };
  const fields = [name, image, port, published, replicas, env];
  return el(
    "details",
    {},
    el("summary", {}, "Add a service"),
    el("form", { class: "fields", on: { submit: add } }, fields.map((each) => el("label", {}, each.getAttribute("aria-label"), each)), el("button", {}, "Add it to the file")),
  );
}

/** A text that YAML reads as it is. */
function quoted(text) {
  return /^[\w./:@-]+$/.test(text) && /[a-z]/i.test(text) ? text : JSON.stringify(text);
}

/** The file with one more service, at the end of its services. */
function withService(text, name, lines) {
  const block = [`  ${name}:`, ...lines.map((each) => `    ${each}`)];
  const all = text.trimEnd().split("\n");
  const start = all.findIndex((each) => each.startsWith("services:"));
  if (start < 0) return [...(text.trim() ? [...all, ""] : [`name: ${name}`, ""]), "services:", ...block, ""].join("\n");
  const next = all.findIndex((each, place) => place > start && SECTION.test(each) && !each.startsWith("#"));
  let end = next < 0 ? all.length : next;
  while (!all[end - 1].trim()) end -= 1;
  return [...all.slice(0, end), ...block, ...(next < 0 ? [] : [""]), ...all.slice(next < 0 ? all.length : next), ""].join("\n");
}
