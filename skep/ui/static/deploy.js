// The deploy page: a stack file editor with inline errors and a preview of the plan.

import { apply, query, send } from "./api.js";
import { PLAN_CHANGED, copyButton } from "./forms.js";
import { pluralize, el, fill, setText } from "./dom.js";
import { editor } from "./editor.js";
import { examples, serviceForm } from "./examples.js";

const CHECK_DELAY_MS = 400;
const CHANGE_LABELS = {
  new: "will be created",
  changed: "will be updated",
  restarted: "will be restarted",
  run: "will run",
  unchanged: "is unchanged",
  kept: "is not in the file and will keep running",
  removed: "will be removed",
};

export function deploy(main, live, ref) {
  const file = editor("Stack file", changed);
  const uploads = fileUploads(file, changed);
  const plan = el("div", { class: "plan", "aria-live": "polite" });
  const name = el("input", { placeholder: "from the file", "aria-label": "Stack name", value: ref ?? "", disabled: Boolean(ref), on: { input: changed } });
  const prune = el("input", { type: "checkbox", on: { change: changed } });
  const deployButton = el("button", { class: "main", disabled: true, on: { click: run } }, "Deploy");
  let timer = 0;
  let shownPlan = null;
  let lastRequested = 0;

  fill(
    main,
    el("h1", {}, ref ? `Edit stack ${ref}` : "Deploy a stack file"),
    el("div", { class: "buttons" }, el("label", {}, "Stack ", name), uploads.button, el("label", {}, prune, " Remove services that aren't in the file")),
    uploads.element,
    el(
      "div",
      { class: "deploy" },
      file.element,
      el("section", { "aria-label": "Planned changes" }, serviceForm(file), file.problems, plan, el("div", { class: "buttons" }, deployButton)),
    ),
  );

  const params = () => ({ file: file.value, name: name.value.trim(), prune: prune.checked, files: uploads.contents() });

  async function check() {
    const requestId = (lastRequested += 1);
    if (!file.value.trim()) {
      file.show([]);
      fill(plan, el("p", { class: "summary" }, "Write, open or drop a stack file, or start from an example:"), el("div", { class: "buttons" }, examples((text) => (file.value = text))));
      return;
    }
    try {
      const result = await send("deploy", params());
      if (requestId !== lastRequested) return;
      file.show((result.details.warnings ?? []).map((warning) => ({ ...warning, isWarning: true })));
      fill(
        plan,
        result.effects.map((effect) => el("p", { class: effect.startsWith("warning: ") ? "warning-line" : null }, effect)),
        result.details.services.map(serviceChange),
        el("div", { class: "command" }, el("code", {}, result.command), copyButton(result.command)),
      );
      setText(deployButton, `Deploy ${result.details.stack}`);
      shownPlan = result;
      deployButton.classList.toggle("danger", result.is_dangerous);
      deployButton.disabled = false;
    } catch (error) {
      if (requestId === lastRequested) showErrors(error);
    }
  }

  function showErrors(error) {
    const problems = error.problems?.length ? error.problems : [{ text: error.message }];
    file.show(problems);
    // Other errors, such as a busy manager or a leader election, are not caused by the file.
    if ([400, 403].includes(error.status)) fill(plan, el("p", { class: "problem" }, `Fix ${pluralize(problems.length, "error")} before deploying`));
    else fill(plan, el("div", { class: "buttons" }, el("button", { on: { click: () => (fill(plan), check()) } }, "Check again")));
  }

  function changed() {
    lastRequested += 1;
    deployButton.disabled = true;
    clearTimeout(timer);
    timer = setTimeout(check, CHECK_DELAY_MS);
  }

  async function run() {
    const requestId = lastRequested;
    deployButton.disabled = true;
    try {
      const { is_applied: isApplied } = await apply("deploy", params(), shownPlan);
      if (!isApplied) {
        await check();
        plan.prepend(el("p", { class: "problem", role: "alert" }, PLAN_CHANGED));
        return;
      }
      // Do not navigate if the user has already left this page.
      if (deployButton.isConnected) dispatchEvent(new CustomEvent("goto", { detail: `/stack/${encodeURIComponent(shownPlan.details.stack)}` }));
    } catch (error) {
      if (requestId !== lastRequested) return;
      showErrors(error);
      // Allow a retry unless the file is invalid: other errors, such as a leader election, may be transient.
      deployButton.disabled = Boolean(error.problems?.length);
    }
  }

  main.ondragover = (event) => event.preventDefault();
  main.ondrop = (event) => {
    event.preventDefault();
    uploads.addFiles([...event.dataTransfer.files]);
  };

  if (ref) query("stack", { ref }).then((stack) => (file.value = stack.file), showErrors);
  else check();
  const update = () => {};
  update.close = () => {
    clearTimeout(timer);
    main.ondragover = main.ondrop = null;
  };
  return update;
}

/** Manages uploads of the stack file and the files that it references. */
function fileUploads(stackFile, changed) {
  const files = new Map();
  const element = el("ul", { class: "beside" });
  const picker = el("input", { type: "file", multiple: true, hidden: true });
  picker.addEventListener("change", () => addFiles([...picker.files]).then(() => (picker.value = "")));

  /** Adds files. A YAML file replaces the stack file, unless the current stack file references it. */
  async function addFiles(picked) {
    const isReferenced = (file) => !/\.ya?ml$/i.test(file.name) || stackFile.value.includes(file.name);
    const stack = picked.find((file) => !isReferenced(file));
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
    button: [el("button", { type: "button", on: { click: () => picker.click() } }, "Open files…"), picker],
    addFiles,
    contents: () => Object.fromEntries(files),
  };
}

function serviceChange({ name, what, lines = [] }) {
  const title = [el("strong", {}, name), ` ${CHANGE_LABELS[what]}`];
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
