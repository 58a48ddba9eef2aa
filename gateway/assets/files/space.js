// The page Space.

import { get } from "../api.js";
import { bar, button, card, h, heading, icon, link, size, table, tile } from "../ui.js";
import { kindOf, preview } from "./preview.js";

/** @import { Entry } from "../responses.js" */
/** @import { Route } from "../ui.js" */

/**
 * @param {Entry} entry
 * @param {Entry[]} entries
 */
const nameCell = (entry, entries) =>
  entry.dir
    ? h("a.name", { href: link("space", entry.path) }, icon("files"), entry.name)
    : button([icon(kindOf(entry)), entry.name], () => preview(entry, { entries }), "name");

/** @param {Route} route */
export async function space(route) {
  const usage = await get("usage", { path: route.path });
  const { largest } = usage;

  const row = (/** @type {unknown} */ name, /** @type {number} */ bytes) => [
    name,
    bar(bytes, usage.bytes, "Share of the folder"),
    size(bytes),
    `${((100 * bytes) / (usage.bytes || 1)).toFixed(1)} %`,
  ];
  const rest = largest.reduce((left, entry) => left - entry.size, usage.bytes);
  const rows = [
    ...largest.map((entry) => row(nameCell(entry, largest), entry.size)),
    ...(rest > 0 ? [row("Everything else", rest)] : []),
  ];

  return h(
    "div.stack",
    {},
    heading("Space", route),
    h(
      "div.tiles",
      {},
      tile("Used", size(usage.bytes)),
      tile("Available", size(usage.free)),
      tile("Files", usage.files.toLocaleString()),
      tile("Folders", usage.directories.toLocaleString()),
    ),
    card(
      "Largest entries",
      table(
        [
          ["Name", "wide"],
          [h("span.unseen", {}, "Chart"), "wide"],
          ["Size", "right"],
          ["Share", "right.optional"],
        ],
        rows,
        "This folder is empty.",
      ),
    ),
  );
}
