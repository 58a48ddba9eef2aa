// The page Capacity: where the space goes, and the disks.

import { get } from "../api.js";
import { bar, button, card, h, reload, size, table, tile } from "../ui.js";
import { disks } from "./disks.js";
import { live, livePage } from "./live.js";
import { manualLink } from "./manual.js";
import { duration } from "./text.js";

/** @import { Capacity } from "../responses.js" */
/** @import { Route } from "../ui.js" */

/** @type {Record<string, [string, string, string]>} a use's title, what frees it, and the manual's topic */
const USES = {
  live: ["Live files", "Removing files", "maintain#reclaim-space"],
  trash: ["Trash", "Expiry, or emptying it", "undo#empty-the-trash"],
  versions: ["Versions", "Keeping fewer", "undo"],
  snapshots: ["Snapshots", "Deleting snapshots", "undo"],
  backups: ["Held by explicit backups", "Releasing them", "backup#retention"],
  automatic_backups: ["Held by automatic backups", "A newer backup", "backup#space"],
  awaiting_compaction: ["Awaiting compaction", "Compaction", "maintain#reclaim-space"],
  awaiting_deletion: ["Awaiting deletion", "Garbage collection", "maintain#reclaim-space"],
  overhead: ["Overhead", "", ""],
};

/** @param {number[]} values */
const sum = (values) => values.reduce((total, value) => total + value, 0);

/** @param {Capacity} capacity */
function view({ total, free, uses, age }) {
  const stored = sum(uses.map((use) => use.local));
  const tiered = sum(uses.map((use) => use.tier));
  const redundancy = sum(uses.map(({ data, local, tier }) => data && Math.max(0, local + tier - data)));

  const rows = uses.map(({ name, data, local, tier }) => {
    const [title, remedy, topic] = USES[name] ?? [name];
    return [
      title,
      bar(local, stored, `Share of ${title}`),
      size(data),
      size(local),
      size(tier),
      remedy && manualLink(remedy, topic),
    ];
  });

  return [
    h(
      "div.tiles",
      {},
      tile("All disks", size(total), bar(total - free, total, "Used space"), `${size(free)} free`),
      tile(
        "Stored on the disks",
        size(stored),
        tiered > 0 ? `and ${size(tiered)} in buckets` : "with redundancy",
      ),
      tile("Redundancy", size(redundancy), "further replicas and parity"),
      tile("Not for dfs", size(Math.max(0, total - free - stored)), "other files, and the reserve"),
    ),
    card(
      "Where the space goes",
      table(
        [
          "Use",
          ["Share of the stored bytes", "wide"],
          ["Data", "right"],
          ["On disks", "right"],
          ["In buckets", "right"],
          "Freed by",
        ],
        rows,
        "",
      ),
    ),
    h(
      "div.row.end",
      {},
      h("span.faint", {}, age < 10 ? "Counted just now" : `Counted ${duration(age)} ago`),
      button("Count again", reload),
    ),
  ];
}

/** @param {Route} route */
export async function capacity({ signal }) {
  // A count reads every chunk's row, so only the first query asks for one.
  let queries = 0;
  const load = () => get("capacity", { recount: queries++ === 0 }).then(view);
  const space = live("the space", signal, load);
  const list = live("the disks", signal, () => get("disks").then(disks));
  return livePage("Capacity", signal, space, list);
}
