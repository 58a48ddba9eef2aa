// What the console shows while no master leads.

import { get } from "../api.js";
import { badge, card, errorBox, h, reload, table } from "../ui.js";
import { manualLink } from "./manual.js";
import { pause, REFRESH_MS, update } from "./refresh.js";

/** @import { MasterAnswer, Session } from "../responses.js" */

const SESSION_PATIENCE_MS = 1000;
const INTRODUCTION_INTERVAL_MS = 30_000;
let introducedAt = -Infinity;

/** Null: one leads, or the gateway does not tell. The caller shows an error of its own then. */
export async function leaderlessMasters() {
  const answer = await get("masters").catch(() => null);
  return answer?.masters.every((master) => !master.leads) ? answer.masters : null;
}

/** During an outage, a gateway names the masters only to sessions that have asked since its start. */
export function introduceSession() {
  if (performance.now() < introducedAt + INTRODUCTION_INTERVAL_MS) return;
  introducedAt = performance.now();
  leaderlessMasters();
}

/** @param {MasterAnswer[]} masters */
export function mastersView(masters) {
  const answering = masters.filter((master) => !master.error).length;
  const rows = masters.map(({ address, error }) => [
    address,
    error ? badge("bad", "no answer") : badge("good", "answers"),
    error,
  ]);
  const advice =
    2 * answering > masters.length
      ? "An election takes a few seconds. If this lasts, check the network between the masters."
      : "A leader needs more than half of them. Start the others, or check this gateway's network.";

  return [
    h(
      "div.banner.row.bad",
      { role: "alert" },
      h("strong.grow", {}, "No master leads"),
      `${answering} of ${masters.length} masters answer`,
    ),
    card("Masters", table(["Address", "State", ["Cause", "wide"]], rows, "")),
    card(
      "What to do",
      h("p", {}, advice, " This page continues by itself."),
      h(
        "p",
        {},
        manualLink("If the cluster stays unreachable", "troubleshooting#the-cluster-is-unreachable"),
      ),
      h(
        "p",
        {},
        manualLink("If most masters are lost for good", "recover#a-majority-of-the-masters-is-lost"),
      ),
    ),
  ];
}

/**
 * The session. Fails as soon as the masters say that none leads, long before the gateway gives up.
 * @returns {Promise<Session>}
 */
export async function sessionOrOutage() {
  const session = get("session");
  const giveUp = async () => {
    while (!(await Promise.race([session, pause(SESSION_PATIENCE_MS)]))) {
      if (await leaderlessMasters()) throw Object.assign(new Error("No master leads."), { status: 503 });
    }
    return session;
  };

  const user = await Promise.race([session, giveUp()]);
  if (user.admin) introduceSession();
  return user;
}

/**
 * The page for a session that cannot be checked. It reloads when that has changed.
 * @param {unknown} error
 */
export async function outage(error) {
  const unexplained = () => [errorBox(error), h("p", {}, "This page continues by itself.")];
  const area = h("div.stack", {}, unexplained());

  const followMasters = async () => {
    do {
      const masters = await leaderlessMasters();
      update(area, masters ? mastersView(masters) : unexplained());
      await pause(REFRESH_MS);
    } while (area.isConnected);
  };
  const awaitSession = async () => {
    do {
      await pause(REFRESH_MS);
    } while (area.isConnected && !(await get("session").catch(() => null)));
    if (area.isConnected) reload();
  };

  followMasters();
  awaitSession();
  return h("div.stack", {}, h("h1", {}, "The cluster is unavailable"), area);
}
