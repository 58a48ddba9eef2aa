// The charts of the page Cluster.

import { get } from "../api.js";
import { button, h } from "../ui.js";
import { chart } from "./chart.js";
import { live } from "./live.js";
import { REFRESH_MS } from "./refresh.js";

const DAY_REFRESH_MS = 30_000;
const BYTES = { factor: 1024, names: ["B", "KiB", "MiB", "GiB", "TiB", "PiB"] };
const THROUGHPUT = { factor: 1024, names: BYTES.names.map((name) => `${name}/s`) };
const RATE = { factor: 1000, names: ["/s"] };
const LATENCY = { factor: 1000, names: ["µs", "ms", "s"] };

/** @param {boolean} day */
async function charts(day) {
  const trends = await get("trends", { day });
  return h(
    "div.plots",
    {},
    chart(
      "Throughput",
      trends,
      [
        ["read", "read"],
        ["written", "written"],
      ],
      THROUGHPUT,
    ),
    chart(
      "Stored data",
      trends,
      [
        ["data", "data"],
        ["on disks", "stored"],
      ],
      BYTES,
    ),
    chart("Metadata requests", trends, [["rate", "requests"]], RATE),
    chart("Metadata latency", trends, [["mean", "latency"]], LATENCY),
  );
}

/** @param {AbortSignal} signal */
export function trends(signal) {
  const area = h("div");
  const recentButton = button("Live", () => select(false));
  const dayButton = button("24 hours", () => select(true));
  let shown = new AbortController();

  /** @param {boolean} day */
  function select(day) {
    shown.abort();
    shown = new AbortController();
    recentButton.ariaPressed = String(!day);
    dayButton.ariaPressed = String(day);

    const whileShown = AbortSignal.any([signal, shown.signal]);
    area.replaceChildren(
      live("the charts", whileShown, () => charts(day), day ? DAY_REFRESH_MS : REFRESH_MS),
    );
  }

  select(false);
  return [h("div.row", {}, h("h2", {}, "Activity"), recentButton, dayButton), area];
}
