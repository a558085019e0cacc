// Deploying a stack file: an editor that shows errors at their lines, and what would change.

import { ask, copyButton, send } from "./ask.js";
import { counted, el, fill, say } from "./dom.js";
import { editor } from "./editor.js";
import { examples, serviceForm } from "./writing.js";

const CHECK_DELAY_MS = 400;
const WORDS = {
  new: "new",
  changed: "changes",
  restarted: "is restarted",
  run: "runs",
  unchanged: "stays as it is",
  kept: "isn't in the file, and stays",
  removed: "is removed",
};

export function deploy(main, live, ref) {
  const file = editor("Stack file", changed);
  const beside = filesBeside(file, changed);
  const plan = el("div", { class: "plan", "aria-live": "polite" });
  const name = el("input", { placeholder: "from the file", "aria-label": "Name of the stack", value: ref ?? "", disabled: Boolean(ref), on: { input: changed } });
  const prune = el("input", { type: "checkbox", on: { change: changed } });
  const go = el("button", { class: "main", disabled: true, on: { click: run } }, "Deploy");
  let timer = 0;
  let asked = 0;

  fill(
    main,
    el("h1", {}, ref ? `Change stack ${ref}` : "Deploy a stack file"),
    el("div", { class: "buttons" }, el("label", {}, "Stack ", name), beside.button, el("label", {}, prune, " Remove services that aren't in the file")),
    beside.element,
    el(
      "div",
      { class: "deploy" },
      file.element,
      el("section", { "aria-label": "What will change" }, serviceForm(file), file.problems, plan, el("div", { class: "buttons" }, go)),
    ),
  );

  const given = () => ({ file: file.value, name: name.value.trim(), is_prune: prune.checked, files: beside.contents() });

  async function check() {
    const turn = (asked += 1);
    if (!file.value.trim()) {
      file.show([]);
      fill(plan, el("p", { class: "summary" }, "Write a file, open one, or drop it here. Or begin with one of these:"), el("div", { class: "buttons" }, examples((text) => (file.value = text))));
      return;
    }
    try {
      const found = await send("deploy", given());
      if (turn !== asked) return;
      file.show((found.details.warnings ?? []).map((each) => ({ ...each, isWarning: true })));
      fill(
        plan,
        found.effects.map((each) => el("p", {}, each)),
        found.details.services.map(serviceChange),
        el("div", { class: "command" }, el("code", {}, found.command), copyButton(found.command)),
      );
      say(go, `Deploy ${found.details.stack}`);
      go.dataset.stack = found.details.stack;
      go.classList.toggle("danger", found.is_dangerous);
      go.disabled = false;
    } catch (error) {
      if (turn === asked) refuse(error);
    }
  }

  function refuse(error) {
    const found = error.problems?.length ? error.problems : [{ text: error.message }];
    file.show(found);
    fill(plan, el("p", { class: "problem" }, found.length > 1 ? `${counted(found.length, "problem")} to solve first` : "One problem to solve first"));
  }

  function changed() {
    asked += 1;
    go.disabled = true;
    clearTimeout(timer);
    timer = setTimeout(check, CHECK_DELAY_MS);
  }

  async function run() {
    const turn = asked;
    go.disabled = true;
    try {
      await send("deploy", { ...given(), is_confirmed: true });
      // The user may be elsewhere by now.
      if (go.isConnected) dispatchEvent(new CustomEvent("goto", { detail: `/stack/${encodeURIComponent(go.dataset.stack)}` }));
    } catch (error) {
      if (turn !== asked) return;
      refuse(error);
      // What isn't about the file may be over soon, such as the change of a leader.
      go.disabled = Boolean(error.problems?.length);
    }
  }

  main.ondragover = (event) => event.preventDefault();
  main.ondrop = (event) => {
    event.preventDefault();
    beside.take([...event.dataTransfer.files]);
  };

  if (ref) ask("stack", { ref }).then((found) => (file.value = found.file), refuse);
  else check();
  const update = () => {};
  update.close = () => {
    clearTimeout(timer);
    main.ondragover = main.ondrop = null;
  };
  return update;
}

/** The files that a stack file refers to, and the button that opens them and the stack file itself. */
function filesBeside(stackFile, changed) {
  const files = new Map();
  const element = el("ul", { class: "beside" });
  const pick = el("input", { type: "file", multiple: true, hidden: true });
  pick.addEventListener("change", () => take([...pick.files]).then(() => (pick.value = "")));

  /** Takes a YAML file as the stack's, unless the present one refers to it, as it may to others. */
  async function take(picked) {
    const isBeside = (file) => !/\.ya?ml$/i.test(file.name) || stackFile.value.includes(file.name);
    const stack = picked.find((file) => !isBeside(file));
    for (const file of picked) if (file !== stack) files.set(file.name, await base64(file));
    show();
    if (stack) stackFile.value = await stack.text();
    else changed();
  }

  function remove(name) {
    files.delete(name);
    show();
    changed();
  }

  function show() {
    const row = (name) =>
      el("li", {}, el("code", {}, name), " ", el("button", { class: "small", type: "button", "aria-label": `Remove ${name}`, on: { click: () => remove(name) } }, "Remove"));
    fill(element, [...files.keys()].map(row));
  }

  return {
    element,
    button: [el("button", { type: "button", on: { click: () => pick.click() } }, "Open files …"), pick],
    take,
    contents: () => Object.fromEntries(files),
  };
}

function serviceChange({ name, what, lines = [] }) {
  const title = [el("strong", {}, name), ` ${WORDS[what]}`];
  if (!lines.length) return el("p", {}, title);
  return el(
    "details",
    { open: true },
    el("summary", {}, title),
    el("pre", { class: "diff" }, lines.map((line) => el(line[0] === "+" ? "ins" : "del", {}, `${line}\n`))),
  );
}

function base64(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result.slice(reader.result.indexOf(",") + 1));
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });
}
