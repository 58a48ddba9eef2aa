// Keeps what the user has ticked and typed when a page is drawn again.

/** @param {HTMLInputElement} input */
const keyOf = (input) => (input.type === "checkbox" ? `${input.name}=${input.value}` : input.name);

/** @param {Element} page */
const inputsOf = (page) =>
  [...page.querySelectorAll("input")].filter((input) => input.name && input.type !== "file");

/**
 * Returns the successor of the input that has the focus, which can take it once it is in the document.
 * @param {Element} old
 * @param {Element} fresh
 */
export function carryOver(old, fresh) {
  const successors = new Map(inputsOf(fresh).map((input) => [keyOf(input), input]));
  let focused;

  for (const input of inputsOf(old)) {
    const successor = successors.get(keyOf(input));
    if (!successor) continue;
    if (input === document.activeElement) focused = successor;

    if (input.checked !== input.defaultChecked) {
      successor.checked = input.checked;
      successor.dispatchEvent(new Event("change"));
    }
    if (input.value !== input.defaultValue && input.type !== "checkbox") successor.value = input.value;
    if (input.selectionStart !== null) successor.setSelectionRange(input.selectionStart, input.selectionEnd);
  }
  return focused;
}
