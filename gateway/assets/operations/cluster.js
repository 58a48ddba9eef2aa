// The page Cluster: health with its remedies, charts, servers and clients.

import { get, post } from "../api.js";
import {
  askingBeforeLoss,
  badge,
  bar,
  button,
  card,
  dialog,
  errorBox,
  h,
  link,
  size,
  table,
  tile,
  time,
} from "../ui.js";
import { daemons } from "./daemons.js";
import { live, livePage } from "./live.js";
import { manualLink } from "./manual.js";
import { update } from "./refresh.js";
import { message } from "./text.js";
import { trends } from "./trends.js";

/** @import { Alert, Cluster, Finding } from "../responses.js" */
/** @import { Route } from "../ui.js" */

/** @type {Record<string, string>} */
const TONES = { healthy: "good", warning: "", degraded: "warn", unavailable: "bad" };

/** @param {Finding} finding */
const findingRow = ({ severity, text, advice, topic }) =>
  h(
    "li",
    {},
    badge(TONES[severity], severity),
    h(
      "div",
      {},
      h("div", {}, message(text)),
      h("span.faint", {}, message(advice)),
      " ",
      manualLink("Remedy", topic),
    ),
  );

/** @param {Alert} alert */
function alertRow({ id, rule, time: raised, identity, address, path }) {
  const effect = "The trash and versions that it protects can expire again, and its identity can write.";
  const clear = () => askingBeforeLoss("Clear", (force) => post("clear-alert", { id, force }));
  return [
    badge("bad", rule.replaceAll("_", " ")),
    time(raised),
    identity ? h("a", { href: link("audit", "/", { identity, since: "" }) }, identity) : address,
    path,
    button("Clear", () => dialog(`Clear alert ${id}?`, effect, "Clear", clear)),
  ];
}

/** @param {Cluster} state */
function verdict({ health, findings, alerts, alerts_error }) {
  const count = alerts.length === 1 ? "1 open alert" : `${alerts.length || "No"} open alerts`;
  return [
    h(
      `div.banner.row.${TONES[health.toLowerCase()]}`,
      {},
      h("strong.grow", {}, health),
      alerts_error === null && count,
    ),
    alerts_error !== null && errorBox(`Cannot show the alerts. ${alerts_error}`),
    alerts.length > 0 &&
      card(
        "Alerts",
        table(
          ["Rule", "Raised", "By", ["Last path", "wide"], ["Actions", "right"]],
          alerts.map(alertRow),
          "",
        ),
      ),
    findings.length > 0 && card("Needs attention", h("ul.findings", {}, findings.map(findingRow))),
  ];
}

/** @param {Cluster} state */
function summary(state) {
  const up = state.nodes.filter((node) => node.state === "up").length;
  const whole = state.chunks - state.under_replicated;
  const repair = state.under_replicated
    ? `${state.under_replicated.toLocaleString()} to repair, ${size(state.repair_rate)}/s`
    : "Nothing to repair";

  return h(
    "div.tiles",
    {},
    tile(
      "Usable capacity",
      size(state.total),
      bar(state.total - state.free, state.total, "Used space"),
      `${size(state.free)} free`,
    ),
    tile(
      "File data",
      size(state.data),
      `${state.files.toLocaleString()} files and folders, ${state.replicas} replicas`,
    ),
    tile(
      "Chunk daemons",
      `${up} of ${state.nodes.length} up`,
      bar(up, state.nodes.length, "Daemons up"),
      `${state.chunks.toLocaleString()} chunks`,
    ),
    tile(
      "Fully replicated",
      `${state.chunks ? Math.floor((100 * whole) / state.chunks) : 100} %`,
      bar(state.chunks ? whole : 1, state.chunks, "Repair"),
      repair,
    ),
  );
}

/**
 * Shown once some data is erasure-coded or tiered, or waits for it.
 * @param {Cluster} state
 */
function storageForms({ forms, conversions }) {
  const usage = forms.map(({ name, data, local, tier }) => [name, size(data), size(local), size(tier)]);
  const jobs = conversions
    .filter((job) => job.waiting + job.converted > 0)
    .map(({ name, waiting, converted, error }) => [
      name,
      [`${size(converted)} of ${size(converted + waiting)}`, bar(converted, converted + waiting, name)],
      error ? badge("bad", "delayed") : badge(waiting ? "" : "good", waiting ? "running" : "done"),
    ]);

  return (
    (jobs.length > 0 || forms.some((form) => form.name !== "replicas")) &&
    h(
      "div.grid",
      {},
      card(
        "Data by form",
        table(["Form", ["Data", "right"], ["On disks", "right"], ["In buckets", "right"]], usage, ""),
      ),
      card("Conversions", table(["Job", ["Progress", "wide"], "State"], jobs, "Nothing is due.")),
    )
  );
}

/** @param {Cluster} state */
function members(state) {
  const masters = state.masters.map(({ id, address, leader, role, state }) => [
    id,
    address,
    state === "down"
      ? badge("bad", state)
      : badge(leader ? "good" : "", state === "up" ? role : `${role}, ${state}`),
  ]);
  const clients = state.clients.map((client) => [
    client.name,
    client.host,
    client.identity,
    client.dormant ? badge("", "dormant") : client.requests.toLocaleString(),
  ]);

  return [
    storageForms(state),
    daemons(state.nodes),
    h(
      "div.grid",
      {},
      card("Masters", table(["Id", "Address", "Role"], masters, "")),
      card(
        `Clients (${state.client_count})`,
        table(
          [
            ["Client", "wide"],
            ["Host", "wraps"],
            ["Identity", "wraps"],
            ["Requests", "right"],
          ],
          clients,
          "None is connected.",
        ),
      ),
    ),
  ];
}

/** @param {Route} route */
export async function cluster({ signal }) {
  // The style sheet hides it while the query is in trouble.
  const bottom = h("div.stack.dependent");
  const top = live("the cluster's state", signal, async () => {
    const state = await get("cluster");
    update(bottom, members(state));
    return [verdict(state), summary(state)];
  });

  return livePage("Cluster", signal, top, trends(signal), bottom);
}
