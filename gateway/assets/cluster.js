// The pages Cluster and Audit.

import { get, post } from "./api.js";
import {
  badge,
  bar,
  button,
  card,
  dialog,
  errorBox,
  field,
  form,
  h,
  link,
  reload,
  size,
  table,
  tile,
  time,
} from "./ui.js";

/** @import { Activity, AuditRecord, Cluster } from "./responses.js" */
/** @import { Route } from "./ui.js" */

const REFRESH_MS = 2000;
const SAMPLES = 60;
/** @type {Record<string, string>} */
const TONES = {
  Healthy: "good",
  Degraded: "warn",
  Unavailable: "bad",
  up: "good",
  suspect: "warn",
  dead: "bad",
};

/**
 * @param {string} title
 * @param {Activity[]} samples
 * @param {(keyof Activity)[]} keys
 * @param {(value: number) => string} format
 */
function chart(title, samples, keys, format) {
  const peak = Math.max(0, ...samples.flatMap((sample) => keys.map((key) => sample[key])));
  const series = keys.map((key, number) => {
    const points = samples
      .map(
        (sample, at) => `${(100 * at) / (samples.length - 1 || 1)},${99 - (95 * sample[key]) / (peak || 1)}`,
      )
      .join(" ");
    return h(
      `g.series-${number}`,
      {},
      samples.length > 1 && h("polygon", { points: `0,100 ${points} 100,100` }),
      h("polyline", { points }),
    );
  });

  return card(
    "",
    h(
      "div.row",
      {},
      h("h2", {}, title),
      keys.map((key, number) =>
        h(
          `small.series-${number}`,
          {},
          `● ${keys.length > 1 ? key : "mean"} ${format(samples.at(-1)?.[key] ?? 0)}`,
        ),
      ),
    ),
    h(
      "p",
      {},
      h(
        "svg.chart",
        { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": title },
        series,
      ),
    ),
    h(
      "div.row",
      {},
      h("small.grow", {}, samples.length ? `last ${2 * samples.length} s` : "measuring"),
      h("small", {}, `peak ${format(peak)}`),
    ),
  );
}

/** @param {Cluster} state */
function summary(state) {
  const up = state.nodes.filter((node) => node.state === "up").length;
  const whole = state.chunks - state.under_replicated;
  const repair = state.under_replicated
    ? `${state.under_replicated} chunks to repair, ${size(state.repair_rate)}/s`
    : "Nothing to repair";
  const alerts = state.alerts.map((alert) => [
    badge("bad", alert.rule),
    time(alert.time),
    alert.identity || alert.address,
    alert.path,
    button("Clear", () => post("clear-alert", { id: alert.id })),
  ]);

  return [
    h(
      `div.banner.row.${TONES[state.health]}`,
      {},
      h("strong.grow", {}, state.health),
      state.problems.join(" · ") || `${state.alerts.length || "No"} open alerts`,
    ),
    alerts.length > 0 &&
      card(
        "Alerts",
        table(["Rule", "Raised", "By", ["Last path", "wide"], ["Actions", "right"]], alerts, ""),
      ),
    h(
      "div.tiles",
      {},
      tile(
        "Capacity",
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
    ),
  ];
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
  const byHost = [...state.nodes].sort((a, b) => a.host.localeCompare(b.host));
  const nodes = byHost.map(({ id, host, address, state, draining, chunks, used, free }) => [
    host,
    address,
    [badge(TONES[state], state), draining && badge("", chunks ? "draining" : "drained")],
    chunks.toLocaleString(),
    size(used),
    size(free),
    draining
      ? button("Undrain", () => post("undrain", { id }))
      : button("Drain", () =>
          dialog(
            `Drain ${host}?`,
            "Its replicas move to the other chunk daemons, and it gets no new ones.",
            "Drain",
            () => post("drain", { id }),
          ),
        ),
  ]);
  const masters = state.masters.map(({ id, address, leader, voter, silent }) => [
    id,
    address,
    silent
      ? badge("bad", "down")
      : badge(leader ? "good" : "", leader ? "leader" : voter ? "follower" : "learner"),
  ]);
  const clients = state.clients.map((client) => [
    client.name,
    client.host,
    client.identity,
    client.dormant ? badge("", "dormant") : client.requests.toLocaleString(),
  ]);

  return [
    storageForms(state),
    card(
      "Chunk daemons",
      table(
        [
          "Host",
          ["Address", "optional"],
          "State",
          ["Chunks", "right.optional"],
          ["Used", "right.optional"],
          ["Free", "right"],
          ["Actions", "right"],
        ],
        nodes,
        "None has joined yet.",
      ),
    ),
    h(
      "div.grid",
      {},
      card("Masters", table(["Id", "Address", "Role"], masters, "")),
      card(
        `Clients (${state.client_count})`,
        table([["Client", "wide"], "Host", "Identity", ["Requests", "right"]], clients, "None is connected."),
      ),
    ),
    state.warnings.length > 0 &&
      card(
        "Warnings",
        state.warnings.map((warning) => h("p", {}, warning)),
      ),
  ];
}

/**
 * Replaces an area's content if it has changed, and keeps the keyboard's focus.
 * @param {HTMLElement} area
 * @param {unknown} content
 */
function update(area, content) {
  const next = h("div", {}, content);
  const focused = [...area.querySelectorAll("button")].findIndex((one) => one === document.activeElement);
  if (next.innerHTML === area.innerHTML) return;
  area.replaceChildren(...next.childNodes);
  area.querySelectorAll("button")[focused]?.focus({ preventScroll: true });
}

/** @param {Route} route */
export async function cluster({ signal }) {
  const [top, charts, bottom] = [h("div.stack"), h("div.grid"), h("div.stack")];
  let /** @type {Activity[]} */ samples = [];

  const refresh = async () => {
    update(charts, [
      chart("Throughput", samples, ["read", "written"], (bytes) => `${size(bytes)}/s`),
      chart("Metadata latency", samples, ["latency"], (micros) => `${(micros / 1000).toFixed(2)} ms`),
    ]);
    try {
      const state = await get("cluster");
      update(top, summary(state));
      update(bottom, members(state));
    } catch (error) {
      update(top, errorBox(error));
      update(bottom, []);
    }
  };

  const follow = async () => {
    while (!signal.aborted) {
      // The gateway answers when it has measured for two seconds.
      await get("activity").then(
        (sample) => (samples = [...samples, sample].slice(-SAMPLES)),
        () => new Promise((resolve) => setTimeout(resolve, REFRESH_MS)),
      );
      if (!signal.aborted) await refresh();
    }
  };

  await refresh();
  follow();

  return h("div.stack", {}, h("h1", {}, "Cluster"), top, charts, bottom);
}

/** @param {Route} route */
export async function audit({ options: { below = "", identity = "", op = "", since = "1h" } }) {
  const search = form(
    "row",
    (fields) =>
      location.hash === link("audit", "/", fields) ? reload() : location.assign(link("audit", "/", fields)),
    field("Path", "below", { value: below, placeholder: "/" }),
    field("Identity", "identity", { value: identity }),
    field("Operation", "op", { value: op, size: 12 }),
    field("Within", "since", { value: since, size: 6 }),
    h("button.primary", {}, "Search"),
  );

  const row = (/** @type {AuditRecord} */ record) => [
    time(record.time),
    record.identity,
    record.uid,
    [record.op, " ", record.error && badge("bad", record.error)],
    [record.path, record.new_path && ` → ${record.new_path}`, " ", h("span.faint", {}, record.detail)],
  ];
  const results = await get("audit", { below, identity, op, since }).then(
    ({ records, total }) =>
      card(
        `The newest ${records.length} of ${total.toLocaleString()} records`,
        table(
          [["Time", "faint"], "Identity", ["UID", "right"], "Operation", ["Subject", "wide"]],
          records.map(row),
          "No record matches.",
        ),
      ),
    errorBox,
  );

  return h("div.stack", {}, h("h1", {}, "Audit"), card("", search), results);
}
