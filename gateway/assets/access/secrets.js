// Hands links, keys, commands and credentials to the user.

import { button, copyable, dialog, h } from "../ui.js";

const FEEDBACK_MS = 2000;

/** @param {string} text */
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);

  // A page without HTTPS has only the older way.
  const fill = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", fill);
  if (!isCopied) throw new Error("The browser does not allow copying. Select the text instead.");
}

/**
 * @param {string} subject what it copies, for a screen reader
 * @param {string} text
 * @param {string} [label]
 */
export function copyButton(subject, text, label = "Copy") {
  const state = h("span", { "aria-live": "polite" }, label);
  const node = button(state, async () => {
    await copy(text);
    state.textContent = "Copied";
    setTimeout(() => (state.textContent = label), FEEDBACK_MS);
  });
  node.title = `Copy ${subject}`;
  return node;
}

/**
 * @param {string} label
 * @param {string} text
 * @param {string} [shown] the text with its secret hidden
 */
export const copyField = (label, text, shown = text) =>
  h("div.copy-field", {}, copyable(label, shown), copyButton(`the ${label.toLowerCase()}`, text));

/**
 * @param {string} client
 * @param {string} text
 * @param {string} [shown] the text with its secret hidden
 */
export const command = (client, text, shown = text) =>
  h("div.copy-command", {}, h("code", {}, shown), copyButton(`the commands for ${client}`, text));

/**
 * A dialog with the only copy of a credential. Until that is saved, closing the dialog or leaving the page
 * asks once more.
 * @param {string} title
 * @param {{name: string, credential: string}} file
 * @param {(download: Node) => unknown} content
 */
export async function offerCredential(title, { name, credential }, content) {
  const href = URL.createObjectURL(new Blob([credential], { type: "application/octet-stream" }));
  const unsaved = new AbortController();
  const { signal } = unsaved;
  addEventListener("beforeunload", (event) => event.preventDefault(), { signal });

  const attributes = { href, download: `${name}.credential`, onclick: () => unsaved.abort() };
  const download = h("a.button.primary", attributes, "Download the credential");
  await dialog(title, content(download));
  if (!signal.aborted)
    await dialog("The credential is not saved", [
      "Download it now if you need it. It cannot be shown again.",
      download,
    ]);
  unsaved.abort();
}
