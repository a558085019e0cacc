// A text editor with line numbers and a list of problems that link to their positions.

import { el, fill } from "./dom.js";

/**
 * Creates an editor that calls `onChange` after every edit. Problems are {text, line, column, isWarning}.
 * Lines and columns start at 1, and line 0 refers to the whole file.
 */
export function editor(label, onChange) {
  const text = el("textarea", { wrap: "off", spellcheck: "false", autocapitalize: "off", "aria-label": label, "aria-describedby": "problems" });
  const numbers = el("div", { class: "numbers", "aria-hidden": "true" });
  const problems = el("ol", { id: "problems", class: "problems", "aria-live": "polite" });

  /** Renders the line numbers and highlights lines with problems. */
  function renderLineNumbers(items = []) {
    const marks = new Map(items.map((problem) => [problem.line, problem]));
    const count = text.value.split("\n").length;
    text.rows = count;
    fill(
      numbers,
      Array.from({ length: count }, (_, index) => {
        const mark = marks.get(index + 1);
        return el("div", mark ? { class: severityClass(mark), title: mark.text } : {}, String(index + 1));
      }),
    );
  }

  function show(items) {
    renderLineNumbers(items);
    fill(
      problems,
      items.map((problem) =>
        el(
          "li",
          { class: severityClass(problem) },
          problem.line ? el("button", { class: "small", type: "button", on: { click: () => goTo(problem) } }, `Line ${problem.line}`) : null,
          " ",
          problem.text,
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
    renderLineNumbers();
    onChange();
  });
  text.addEventListener("keydown", indent);
  renderLineNumbers();
  return {
    element: el("div", { class: "editor" }, numbers, text),
    problems,
    show,
    get value() {
      return text.value;
    },
    /** Replaces the text and calls `onChange`. */
    set value(value) {
      text.value = value;
      renderLineNumbers();
      onChange();
    },
  };
}

const severityClass = ({ isWarning }) => (isWarning ? "warning" : "bad");

/** Indents a new line to match the previous one, or deeper after a colon. */
function indent(event) {
  if (event.key !== "Enter" || event.isComposing) return;
  const { value, selectionStart: cursor } = event.target;
  const line = value.slice(value.lastIndexOf("\n", cursor - 1) + 1, cursor);
  event.preventDefault();
  // Unlike setRangeText, this can be undone.
  document.execCommand("insertText", false, `\n${/^ */.exec(line)[0]}${/:\s*$/.test(line) ? "  " : ""}`);
}
