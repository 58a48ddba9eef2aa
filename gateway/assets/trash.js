// The page Trash: its rows, the results of a search, or the contents of a removed folder.

import { decodePath, encodePath, get, join, lastName, parent, statusOf } from "./api.js";
import { folderPicker, nameField, nearestFolder } from "./files/picker.js";
import { oneByOne, restoreAll, run } from "./progress.js";
import { Ticks } from "./selection.js";
import {
  button,
  card,
  continuation,
  count,
  dialog,
  h,
  heading,
  icon,
  link,
  notify,
  reload,
  searchForm,
  size,
  tableAround,
  tableRow,
  time,
} from "./ui.js";

/** @import { FoundInTrash, Removed } from "./responses.js" */
/** @import { Columns, Route } from "./ui.js" */
/** @typedef {Pick<Removed, "id" | "name" | "path">} Item */

/** How far the user had scrolled, so that the list is as long again after a change. */
let reached = { address: "", before: Infinity };
/** @type {Set<number>} The entries that this page is restoring or deleting, or is about to. */
const busy = new Set();

/**
 * The option `tree` has the ids of the removed folders that the user has opened, the innermost last.
 * @param {string} tree
 */
const idsOf = (tree) => tree.split("-");

/** @param {Item} item */
async function restore({ id, name, path }) {
  await run("restore-trash", { path, tree: id }).finally(reload);
  notify(`Restored ${name}.`);
}

/** @param {Item} item */
async function restoreAs({ id, name, path }) {
  const content = [nameField("Name", lastName(name)), folderPicker(await nearestFolder(parent(path)))];
  return dialog(`Restore ${name}`, content, "Restore", async (fields) => {
    const to = join(fields.to, encodePath(fields.name));
    await run("restore-trash", { path, tree: id, to });
    notify(`Restored as ${decodePath(to)}.`);
  });
}

/**
 * Goes from the newest to the oldest, so that the last file of a name gets it.
 * @param {Removed[]} selected
 * @param {"restore-trash" | "purge-trash"} call
 * @param {(entries: Removed[], act: (entry: Removed) => Promise<unknown>) => Promise<void>} actOnAll
 */
async function forSelection(selected, call, actOnAll) {
  const entries = selected.filter(({ id }) => !busy.has(id)).sort((a, b) => b.id - a.id);
  const folders = entries.filter(({ dir }) => dir);
  const act = (/** @type {Removed} */ { id, path }) =>
    run(call, { path, tree: id }).catch((error) => {
      const wentWithFolder = folders.some((folder) => folder.id > id && path.startsWith(`${folder.path}/`));
      if (statusOf(error) !== 404 || !wentWithFolder) throw error;
    });

  entries.forEach(({ id }) => busy.add(id));
  if (entries.length) await actOnAll(entries, act);
  entries.forEach(({ id }) => busy.delete(id));
}

/** @param {Removed[]} selected */
async function purge(selected) {
  const subject = selected.length === 1 ? selected[0].name : count(selected.length, "item");
  const contents = selected.some(({ dir }) => dir) ? "A folder takes what was removed with it. " : "";
  if (!(await dialog(`Delete ${subject} for good?`, `${contents}This cannot be undone.`, "Delete for good")))
    return;

  const words = { doing: "Deleting", done: `Deleted ${subject} for good.`, failed: "were not deleted whole" };
  await forSelection(selected, "purge-trash", (entries, act) => oneByOne(entries, act, words));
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
    const { purged } = await run("empty-trash", { path, before: newest.id + 1 });
    notify(`Deleted ${count(purged, "item")} for good.`);
  });
}

/**
 * @param {Route} route
 * @param {number} [before]
 * @returns {Promise<FoundInTrash>}
 */
async function fetchPage({ path, options: { search, tree } }, before) {
  if (search) return get("search-trash", { path, text: search, before });
  if (tree) return get("removed-folder", { path, tree: idsOf(tree).at(-1), before });
  return get("trash-rows", { path, before });
}

/** @param {Route} route */
async function list(route) {
  const { search, tree } = route.options;
  const isFolder = tree && !search;
  const writable = !route.user.read_only;
  const address = link("trash", route.path, route.options);
  const wanted = reached.address === address ? reached.before : Infinity;
  let /** @type {number | undefined} */ before;
  let /** @type {Removed | undefined} */ first;
  let hasMore = true;

  const ticks = new Ticks(
    (/** @type {Removed[]} */ selected) => [
      button([icon("history"), "Restore"], () => forSelection(selected, "restore-trash", restoreAll)),
      button([icon("trash"), "Delete for good"], () => purge(selected)),
    ],
    () => (hasMore ? ". The list has more." : ""),
  );
  /** @type {Columns} */
  const columns = [
    [writable ? ticks.all : h("span.unseen", {}, "Selection"), "check"],
    [isFolder ? "Name" : "Path", "wide"],
    ["Size", "right"],
    ["Deleted", "faint"],
    ["Actions", "right"],
  ];

  /** @param {Removed} entry */
  function row(entry) {
    const name = isFolder ? lastName(entry.name) : entry.name;
    return tableRow(columns, [
      writable && ticks.add(entry, name, entry.id),
      entry.dir
        ? h(
            "a.name",
            { href: link("trash", entry.path, { tree: isFolder ? `${tree}-${entry.id}` : entry.id }) },
            icon("files"),
            name,
          )
        : h("span.name", {}, icon("file"), name),
      !entry.dir && size(entry.size),
      time(entry.deleted),
      writable && [button("Restore", () => restore(entry)), button("Restore as…", () => restoreAs(entry))],
    ]);
  }

  let emptyText = isFolder ? "The trash has nothing from this folder." : "The trash is empty.";
  if (search) emptyText = "No name was found.";
  const body = h("tbody");
  const table = tableAround(columns, body);
  const nothing = h("p.empty", {}, emptyText);
  // The first pages may be empty.
  const emptyButton = button("Empty the trash", () => first && empty(route, first));

  async function load() {
    const { entries, next } = await fetchPage(route, before);
    body.append(...entries.map(row));
    first ??= entries[0];
    hasMore = next !== null;
    before = next ?? 0;
    reached = { address, before };

    table.hidden = !first;
    emptyButton.hidden = !first;
    nothing.hidden = Boolean(first) || hasMore;
    return hasMore;
  }

  do await load();
  while (hasMore && Number(before) > wanted && !route.signal.aborted);
  return { emptyButton, nodes: [card("", table, nothing, hasMore && continuation(load)), ticks.toolbar] };
}

/** @param {Route} route */
export async function trash(route) {
  const { path, options, user } = route;
  const { emptyButton, nodes } = await list(route);
  const ids = options.tree ? idsOf(options.tree) : [];
  const optionsAbove = (/** @type {number} */ levels) => ({ tree: ids.slice(0, -levels).join("-") || false });

  async function restoreFolder() {
    await run("restore-trash", { path, tree: ids.at(-1) });
    notify(`Restored ${decodePath(path)}.`);
    if (location.hash === link("trash", path, options)) location.assign(link("trash", "/"));
    else reload();
  }

  const action = options.tree ? button("Restore this folder", restoreFolder) : emptyButton;
  return h(
    "div.stack",
    {},
    h("div.row", {}, heading("Trash", route, optionsAbove), !user.read_only && !options.search && action),
    h("div.row", {}, searchForm(route, `Search names in ${path === "/" ? "the trash" : "this folder"}`)),
    nodes,
  );
}
