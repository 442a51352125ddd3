// Modal forms that confirm a change, and the message that reports its result.

import { button, complaint, field, h, labeled } from "./show.js";

const TOAST_MS = 5000;
let [dialogs, toastTimer] = [0, undefined];

/** Opens a form. It closes when `submit` has finished, unless that throws or returns false. Without
 * `submit`, the dialog only shows its content. */
export function openDialog({ title, content, action, submit, isDangerous = false }) {
  const id = `dialog-${dialogs++}`;
  const problem = h("div");
  const confirm = h("button", { class: isDangerous ? "main danger" : "main" }, action);
  const cancel = button(submit ? "Cancel" : "Close", () => dialog.close());
  let isBusy = false;
  const onsubmit = async (event) => {
    event.preventDefault();
    if (isBusy || !submit) return;
    isBusy = true;
    confirm.setAttribute("aria-disabled", "true");
    problem.replaceChildren();
    try {
      if ((await submit()) !== false) dialog.close();
    } catch (error) {
      if (dialog.open) problem.replaceChildren(...failedChange(error));
      else toast(error.message);
    }
    isBusy = false;
    confirm.removeAttribute("aria-disabled");
  };
  const onkeydown = (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    form.requestSubmit();
  };
  const buttons = h("p", { class: "buttons" }, cancel, submit && confirm);
  const form = h(
    "form",
    { onsubmit, onkeydown },
    h("h2", { id }, title),
    content,
    problem,
    buttons,
  );
  const properties = { class: "temporary", "aria-labelledby": id, onclose: () => dialog.remove() };
  const dialog = h("dialog", properties, form);
  document.body.append(dialog);
  dialog.showModal();
  // Without a field, Enter must not confirm a destructive action by accident.
  const first = form.querySelector("input, textarea, select");
  (first ?? (submit && !isDangerous ? confirm : cancel)).focus();
}

/** Returns the elements that report the error of a change. */
export function failedChange(error) {
  const text = "The change may have been applied. Check that before you repeat it.";
  return [complaint(error), error.isUndecided ? h("p", { class: "warning" }, text) : ""];
}

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog.temporary")) dialog.close();
}

/** Returns a field in which the user must type a text before an action that cannot be undone. */
export function typedConfirmation(label) {
  const input = field(undefined, "", { required: true });
  const check = (expected) => {
    if (input.value.trim() !== expected) throw new Error(`Type ${expected} to confirm.`);
  };
  return { element: labeled(label, input), input, check };
}

/** Shows a message for some seconds. */
export function toast(text) {
  const element = document.getElementById("toast");
  element.replaceChildren(h("span", {}, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => element.replaceChildren(), TOAST_MS);
}
