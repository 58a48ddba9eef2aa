// The page Trash.

import { decodePath, encodePath, get, join, lastName, parent, post } from "./api.js";
import { folderPicker, nameField } from "./files/picker.js";
import {
  button,
  card,
  continuation,
  count,
  dialog,
  h,
  heading,
  icon,
  notify,
  reload,
  size,
  tableAround,
  tableRow,
  time,
} from "./ui.js";

/** @import { Removed, Trash } from "./responses.js" */
/** @import { Columns, Route } from "./ui.js" */

/** @type {Columns} */
const COLUMNS = [
  ["Path", "wide"],
  ["Size", "right"],
  ["Deleted", "faint"],
  ["Actions", "right"],
];

/** @param {Removed} entry */
const restore = ({ id, name, path }) =>
  post("restore-trash", { path, tree: id })
    .then(() => notify(`Restored ${name}.`))
    .finally(reload);

/** @param {Removed} entry */
function restoreAs({ id, name, path }) {
  const content = [nameField("Name", lastName(name)), folderPicker(parent(path))];
  return dialog(`Restore ${name}`, content, "Restore", async (fields) => {
    const to = join(fields.to, encodePath(fields.name));
    await post("restore-trash", { path, tree: id, to });
    notify(`Restored as ${decodePath(to)}.`);
  });
}

/**
 * What was deleted after the page was loaded stays.
 * @param {Route} route
 * @param {Removed} newest
 */
function empty({ path, user }, newest) {
  const whose = user.admin ? ", including the files of other users," : "";
  const warning = `Everything in this list${whose} is deleted for good. This cannot be undone.`;
  return dialog("Empty the trash?", warning, "Delete for good", async () => {
    const { purged } = await post("empty-trash", { path, before: newest.id + 1 });
    notify(`Deleted ${count(purged, "item")} for good.`);
  });
}

/** @param {Route} route */
export async function trash(route) {
  const writable = !route.user.read_only;
  const body = h("tbody");
  let /** @type {number | undefined} */ before;

  const row = (/** @type {Removed} */ entry) =>
    tableRow(COLUMNS, [
      h("span.name", {}, icon(entry.dir ? "files" : "file"), entry.name),
      !entry.dir && size(entry.size),
      time(entry.deleted),
      writable && [button("Restore", () => restore(entry)), button("Restore as…", () => restoreAs(entry))],
    ]);
  const fetchPage = () => get("trash", { path: route.path, trees: true, before });
  const append = (/** @type {Trash} */ { entries, total }) => {
    body.append(...entries.map(row));
    before = entries.at(-1)?.id;
    return total > entries.length;
  };

  const first = await fetchPage();
  const [newest] = first.entries;
  const rest = append(first) && continuation(() => fetchPage().then(append));
  return h(
    "div.stack",
    {},
    h(
      "div.row",
      {},
      heading("Trash", route),
      writable && newest && button("Empty the trash", () => empty(route, newest)),
    ),
    card("", newest ? tableAround(COLUMNS, body) : h("p.empty", {}, "The trash is empty."), rest),
  );
}
