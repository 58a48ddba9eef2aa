// Shows sections of the manual, which the gateway has built in.

import { get } from "../api.js";
import { button, dialog, h, table } from "../ui.js";

/** @import { ManualNode } from "../responses.js" */

/**
 * @param {ManualNode} node
 * @returns {unknown}
 */
function render({ tag, text, topic, children }) {
  if (tag === "table") {
    const [head, ...rows] = children.map((row) =>
      row.children.map((cell) => h("span", {}, cell.children.map(render))),
    );
    return table(
      head.map((cell) => cell.textContent),
      rows,
      "",
    );
  }

  const content = children.map(render);
  if (topic) return manualLink(content, topic);
  return tag ? h(tag, {}, text, content) : text;
}

/** @param {string} topic */
async function showManual(topic) {
  const { title, content } = await get("manual", { topic });
  // Otherwise the focus would go to the first link, and scroll to it.
  await dialog(title, h("div.manual", { tabindex: 0, autofocus: true }, content.map(render)));
}

/**
 * @param {unknown} label
 * @param {string} topic
 */
export const manualLink = (label, topic) => button(label, () => showManual(topic), "manual-link");
