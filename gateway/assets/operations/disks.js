// The table of disks, with draining and removal.

import { post } from "../api.js";
import { badge, button, card, dialog, h, size, table } from "../ui.js";
import { manualLink } from "./manual.js";

/** @import { Disk, Disks } from "../responses.js" */

/** @type {Record<string, string>} */
const TONES = { "in use": "good", unknown: "warn", failed: "bad" };

/** @param {number | null} micros */
const latency = (micros) => (micros === null ? "–" : `${(micros / 1000).toFixed(2)} ms`);

/** @param {Disk} disk */
function drain({ id, host, path }) {
  const content = h("p", {}, "Its chunks move to the daemon's other disks, and it gets no new ones.");
  return dialog(`Drain ${path} on ${host}?`, content, "Drain", () => post("drain-disk", { id, path }));
}

/** @param {Disk} disk */
function remove({ id, host, path }) {
  const content = h("p", {}, "The daemon stops using it. You can then unmount and pull it.");
  return dialog(`Remove ${path} on ${host}?`, content, "Remove", () => post("remove-disk", { id, path }));
}

/** @param {Disk} disk */
function actions(disk) {
  const { id, path, state } = disk;
  return [
    state === "in use" && button("Drain", () => drain(disk)),
    ["draining", "drained"].includes(state) && button("Undrain", () => post("undrain-disk", { id, path })),
    ["drained", "failed"].includes(state) && button("Remove", () => remove(disk)),
  ];
}

/** @param {Disks} list */
export function disks({ disks: all }) {
  const byHost = [...all].sort((a, b) => a.host.localeCompare(b.host, [], { numeric: true }));
  const rows = byHost.map((disk) => [
    h("span", { title: disk.id }, disk.host),
    disk.path,
    disk.class ?? "–",
    h("span", {}, badge(TONES[disk.state] ?? "", disk.state), disk.problem && ` ${disk.problem}`),
    size(disk.used),
    size(disk.free),
    disk.errors.toLocaleString(),
    latency(disk.read_latency),
    latency(disk.write_latency),
    actions(disk),
  ]);

  return card(
    "Disks",
    table(
      [
        "Host",
        ["Directory", "wide"],
        "Class",
        "State",
        ["Used", "right"],
        ["Free", "right"],
        ["Errors", "right"],
        ["Read", "right"],
        ["Write", "right"],
        ["Actions", "right"],
      ],
      rows,
      "No chunk daemon has reported yet.",
    ),
    h("p.faint", {}, manualLink("Add or replace a disk", "maintain#add-a-disk")),
  );
}
