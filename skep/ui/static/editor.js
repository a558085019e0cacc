// An editor for a file, with numbered lines and a list of problems that leads to their places.

import { el, fill } from "./dom.js";

/**
 * `changed` is called after each change of the text. Problems are {text, line, column, isWarning}, where
 * line and column count from 1, and 0 stands for the file as a whole.
 */
export function editor(label, changed) {
  const text = el("textarea", { wrap: "off", spellcheck: "false", autocapitalize: "off", "aria-label": label, "aria-describedby": "problems" });
  const numbers = el("div", { class: "numbers", "aria-hidden": "true" });
  const problems = el("ol", { id: "problems", class: "problems", "aria-live": "polite" });

  /** Numbers the lines, and marks those with problems. */
  function number(found = []) {
    const marks = new Map(found.map((each) => [each.line, each]));
    const count = text.value.split("\n").length;
    text.rows = count;
    fill(
      numbers,
      Array.from({ length: count }, (_, place) => {
        const mark = marks.get(place + 1);
        return el("div", mark ? { class: lookOf(mark), title: mark.text } : {}, String(place + 1));
      }),
    );
  }

  function show(found) {
    number(found);
    fill(
      problems,
      found.map((each) =>
        el(
          "li",
          { class: lookOf(each) },
          each.line ? el("button", { class: "small", type: "button", on: { click: () => goTo(each) } }, `Line ${each.line}`) : null,
          " ",
          each.text,
        ),
      ),
    );
  }

  function goTo({ line, column = 1 }) {
    const start = text.value.split("\n").slice(0, line - 1).join("\n").length + (line > 1 ? 1 : 0);
    text.focus();
    text.setSelectionRange(start + column - 1, start + column - 1);
    numbers.children[line - 1]?.scrollIntoView({ block: "center" });
  }

  text.addEventListener("input", () => {
    number();
    changed();
  });
  text.addEventListener("keydown", indent);
  number();
  return {
    element: el("div", { class: "editor" }, numbers, text),
    problems,
    show,
    get value() {
      return text.value;
    },
    /** Replaces the text, which is a change as well. */
    set value(value) {
      text.value = value;
      number();
      changed();
    },
  };
}

const lookOf = ({ isWarning }) => (isWarning ? "warning" : "bad");

/** A new line begins below the text of the one before. */
function indent(event) {
  if (event.key !== "Enter" || event.isComposing) return;
  const { value, selectionStart: at } = event.target;
  const line = value.slice(value.lastIndexOf("\n", at - 1) + 1, at);
  event.preventDefault();
  // Unlike setRangeText, this can be undone.
  document.execCommand("insertText", false, `\n${/^ */.exec(line)[0]}${/:\s*$/.test(line) ? "  " : ""}`);
}
