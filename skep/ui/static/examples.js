// Helpers for writing stack files: example files, and a form that adds a service.

import { el } from "./dom.js";

/** Example files by title. */
const EXAMPLES = {
  "Web page": "web-page.yaml",
  PostgreSQL: "postgresql.yaml",
  Grafana: "grafana.yaml",
  "Process without a container": "process.yaml",
};
const SECTION = /^\S/;

/** Returns a button for each example. The password placeholder is replaced with a random password. */
export function examples(onSelect) {
  const load = async (name) => {
    const text = await (await fetch(`/page/${name}`)).text();
    onSelect(text.replace("PASSWORD\n", `${password()}\n`));
  };
  return Object.entries(EXAMPLES).map(([title, name]) => el("button", { class: "small", type: "button", on: { click: () => load(name) } }, title));
}

function password() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Creates a form that adds a service to the file in the editor. */
export function serviceForm(file) {
  const field = (label, attributes = {}) => el("input", { "aria-label": label, placeholder: label, ...attributes });
  const name = field("Name", { required: true, pattern: "[a-z0-9][a-z0-9_\\-]*" });
  const image = field("Image", { required: true });
  const port = field("Container port", { type: "number", min: 1, max: 65535 });
  const published = field("Published port", { type: "number", min: 1, max: 65535 });
  const replicas = field("Replicas", { type: "number", min: 0, value: 1 });
  const env = el("textarea", { "aria-label": "Environment (one KEY=VALUE per line)", placeholder: "KEY=VALUE", rows: 2, spellcheck: "false" });
  const add = (event) => {
    event.preventDefault();
    const variables = env.value.split("\n").filter((variable) => variable.trim());
    file.value = withService(file.value, name.value, [
      `image: ${quote(image.value)}`,
      ...(port.value ? ["ports:", `  - "${published.value ? `${published.value}:` : ""}${port.value}"`] : []),
      ...(variables.length ? ["environment:", ...variables.map((variable) => `  - ${quote(variable)}`)] : []),
      ...(replicas.value === "1" ? [] : ["deploy:", `  replicas: ${Number(replicas.value)}`]),
    ]);
    event.target.reset();
  };
  const fields = [name, image, port, published, replicas, env];
  return el(
    "details",
    {},
    el("summary", {}, "Add a service"),
    el("form", { class: "fields", on: { submit: add } }, fields.map((input) => el("label", {}, input.getAttribute("aria-label"), input)), el("button", {}, "Add to file")),
  );
}

/** Quotes a string if YAML would otherwise misinterpret it. */
function quote(text) {
  return /^[\w./:@-]+$/.test(text) && /[a-z]/i.test(text) ? text : JSON.stringify(text);
}

/** Returns the file with a service appended to its `services` section. */
function withService(text, name, lines) {
  const block = [`  ${name}:`, ...lines.map((line) => `    ${line}`)];
  const all = text.trimEnd().split("\n");
  const start = all.findIndex((line) => line.startsWith("services:"));
  if (start < 0) return [...(text.trim() ? [...all, ""] : [`name: ${name}`, ""]), "services:", ...block, ""].join("\n");
  const next = all.findIndex((line, index) => index > start && SECTION.test(line) && !line.startsWith("#"));
  let end = next < 0 ? all.length : next;
  while (!all[end - 1].trim()) end -= 1;
  return [...all.slice(0, end), ...block, ...(next < 0 ? [] : [""]), ...all.slice(next < 0 ? all.length : next), ""].join("\n");
}
