// Long actions, and their progress. The gateway finishes an action even if its page is closed.

import { TIMEOUT_MS, get, post } from "./api.js";
import { bar, card, count, h, notify, reload } from "./ui.js";

/** @import { Values } from "./api.js" */
/** @import { Commands, RunningAction } from "./responses.js" */

const POLL_MS = 500;

const panel = h("div.card.stack", { role: "group", "aria-label": "In progress", "aria-live": "off" });
/** @type {Set<() => void>} For each action of this page, what extends its timeout. */
const awaited = new Set();
let isFollowing = false;

/** @param {RunningAction} action */
function describe({ title, checking, done, total }) {
  let state = `${count(done, "item")} so far`;
  if (checking) state = done ? `checked ${state}` : "checking";
  if (total !== null) state = `${Math.min(done, total).toLocaleString()} of ${count(total, "item")}`;

  const meter = total === null ? h("progress", { "aria-label": title }) : bar(done, total, title);
  return h("div", {}, h("p", {}, `${title}: ${state}`), meter);
}

/** @param {RunningAction[]} actions */
function draw(actions) {
  // Behind a load balancer, the answer may come from a gateway that does not run the action.
  const unknown = h("div", {}, h("p", {}, "Working…"), h("progress", { "aria-label": "Working" }));
  panel.replaceChildren(...(actions.length ? actions.map(describe) : [unknown]));

  const busyDialog = [...document.querySelectorAll("dialog[open] form[aria-busy]")].at(-1);
  if (busyDialog) busyDialog.lastElementChild?.before(panel);
  else document.getElementById("notices")?.append(panel);
}

/** Shows the user's actions until none is left, also those from before the page was loaded. */
export async function followActions() {
  if (isFollowing) return;
  isFollowing = true;

  let hasSeenOthers = false;
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    const wasWaiting = awaited.size > 0;
    const actions = await get("progress").catch(() => []);
    if (!awaited.size && !actions.length) break;
    // The action has ended during the question.
    if (!awaited.size && wasWaiting) continue;

    hasSeenOthers ||= !awaited.size;
    if (actions.length) awaited.forEach((extend) => extend());
    draw(actions);
  }

  isFollowing = false;
  panel.remove();
  if (hasSeenOthers) reload();
}

/**
 * As `post`, with progress. It waits as long as the gateway reports any.
 * @template {keyof Commands} Name
 * @param {Name} name
 * @param {Values} values
 */
export async function run(name, values) {
  const timeout = new AbortController();
  let timer = 0;
  const extend = () => {
    clearTimeout(timer);
    timer = setTimeout(() => timeout.abort(), TIMEOUT_MS);
  };

  extend();
  awaited.add(extend);
  followActions();
  try {
    return await post(name, values, timeout.signal);
  } finally {
    clearTimeout(timer);
    awaited.delete(extend);
    if (!awaited.size) panel.remove();
  }
}

/**
 * Acts on items one after the other, also after a failure, and reports the outcome.
 * @template Item
 * @param {Item[]} items
 * @param {(item: Item) => Promise<unknown>} act
 * @param {{doing: string, done: string, failed: string}} words
 */
export async function oneByOne(items, act, { doing, done, failed }) {
  const /** @type {Error[]} */ failures = [];
  const meter = bar(0, items.length, doing);
  const box = card("", `${doing} ${count(items.length, "item")}. Keep this page open.`, meter);
  const warn = (/** @type {Event} */ event) => event.preventDefault();
  document.getElementById("notices")?.append(box);
  addEventListener("beforeunload", warn);

  for (const item of items) {
    await act(item).catch((error) => failures.push(error));
    meter.value++;
  }

  removeEventListener("beforeunload", warn);
  box.remove();
  reload();

  if (!failures.length) return notify(done);
  notify(new Error(`${failures.length} of ${items.length} ${failed}. The first: ${failures[0].message}`));
}

/**
 * @template Item
 * @param {Item[]} items
 * @param {(item: Item) => Promise<unknown>} restore
 */
export const restoreAll = (items, restore) =>
  oneByOne(items, restore, {
    doing: "Restoring",
    done: `Restored ${count(items.length, "item")}.`,
    failed: "did not return whole",
  });
