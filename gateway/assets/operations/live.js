// Parts of a page that keep themselves current. Figures leave the page when their query fails or is overdue.

import { errorBox, h } from "../ui.js";
import { introduceSession, leaderlessMasters, mastersView } from "./outage.js";
import { pause, REFRESH_MS, update } from "./refresh.js";

const OVERDUE_MS = 3000;
const CHECK_MS = 500;

/**
 * @param {string} subject such as "the jobs"
 * @param {AbortSignal} signal
 * @param {() => Promise<unknown>} load makes the query, and returns what to show
 * @param {number | null} [intervalMs] null: only until it has succeeded
 * @returns {HTMLElement}
 */
export function live(subject, signal, load, intervalMs = REFRESH_MS) {
  const area = h("div.stack", { "aria-busy": "true" }, h("p.empty", {}, `Loading ${subject}…`));
  const isTroubled = () => area.classList.contains("troubled");
  const show = (/** @type {unknown} */ content, troubled = false) => {
    area.ariaBusy = null;
    area.classList.toggle("troubled", troubled);
    update(area, content);
  };
  const showWaiting = () => {
    if (!isTroubled()) show(h("div.banner.warn", { role: "status" }, `Still waiting for ${subject}…`), true);
  };

  const follow = async () => {
    while (!signal.aborted) {
      const overdue = setTimeout(showWaiting, OVERDUE_MS);
      await load().then(show, (error) => show(errorBox(`Cannot show ${subject}. ${error.message}`), true));
      clearTimeout(overdue);

      const delay = isTroubled() ? REFRESH_MS : intervalMs;
      if (delay === null) return;
      await pause(delay);
    }
  };

  follow();
  return area;
}

/**
 * A page with `live` parts. If one is in trouble because no master leads, the masters take their place.
 * @param {string} title
 * @param {AbortSignal} signal
 * @param {...unknown} content
 */
export function livePage(title, signal, ...content) {
  const parts = h("div.stack", {}, content);
  const outage = h("div.stack", { hidden: true });

  const follow = async () => {
    while (!signal.aborted) {
      introduceSession();
      const masters = parts.querySelector(".troubled") && (await leaderlessMasters());
      update(outage, masters && mastersView(masters));
      outage.hidden = !masters;
      parts.hidden = Boolean(masters);
      await pause(parts.querySelector(".troubled") ? REFRESH_MS : CHECK_MS);
    }
  };

  follow();
  return h("div.stack.operations", {}, h("h1", {}, title), outage, parts);
}
