// Pausing between two queries, and putting their results into the page.

import { h } from "../ui.js";

export const REFRESH_MS = 2000;

/**
 * Also waits while the tab is hidden.
 * @param {number} ms
 */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Replaces those children of an area that have changed, and keeps the keyboard's focus.
 * @param {HTMLElement} area
 * @param {unknown} content
 */
export function update(area, content) {
  const controls = () => /** @type {HTMLElement[]} */ ([...area.querySelectorAll("button, a")]);
  const focused = controls().findIndex((control) => control === document.activeElement);
  const next = [...h("div", {}, content).childNodes];

  if (next.length === area.childNodes.length) {
    for (const [at, old] of [...area.childNodes].entries()) {
      // A button that is replaced while it is pressed gets no click.
      const isPressed = old.contains(area.querySelector("button:active"));
      if (!isPressed && !old.isEqualNode(next[at])) old.replaceWith(next[at]);
    }
  } else {
    area.replaceChildren(...next);
  }
  controls()[focused]?.focus({ preventScroll: true });
}
