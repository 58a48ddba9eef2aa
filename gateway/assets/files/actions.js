// What can be done with one entry, or with several.

import { share } from "../access/links.js";
import { contentUrl, decodePath, encodePath, join, parent, post, query, request } from "../api.js";
import { showHistory } from "../history.js";
import { restoreAll, run } from "../progress.js";
import { trashTime } from "../storage.js";
import { button, count, dialog, h, icon, notify } from "../ui.js";
import { details } from "./details.js";
import { folderPicker, nameField, nearestFolder } from "./picker.js";

/** @import { Deleted, Entry } from "../responses.js" */
/** @typedef {{writable: boolean, snapshot: boolean, readOnly: boolean}} Rights In the open folder. */
/** @typedef {{icon: string, label: string, run: () => unknown}} Action */

/** Below the gateway's limits, to leave room for the rest of the request. */
const FORM_BYTES_MAX = 60_000;
const URL_BYTES_MAX = 28_000;

/** @param {Entry[]} entries */
const subject = (entries) => (entries.length === 1 ? entries[0].name : count(entries.length, "item"));

/**
 * The parameters that name some entries.
 * @param {Entry[]} entries
 */
function selection(entries, bytesMax = FORM_BYTES_MAX) {
  let path = parent(entries[0].path);
  while (!entries.every((entry) => entry.path.startsWith(join(path, "")))) path = parent(path);

  const values = { path, name: entries.map((entry) => entry.path.slice(join(path, "").length)) };
  if (query(values).length > bytesMax)
    throw new Error("Too many items at once. Select fewer, or their folder.");
  return values;
}

/**
 * The browser's downloads would not show the cause of a refusal.
 * @param {string} url
 */
async function save(url) {
  await request(url, { method: "HEAD" }).catch(async () => (await request(url)).body?.cancel());
  h("a", { href: url, download: "" }).click();
}

/** @param {string} path */
export const downloadFolder = (path) => save(`/api/zip?${query({ path })}`);

/** @param {Entry[]} entries */
function download(entries) {
  const [{ dir, path }] = entries;
  if (entries.length > 1) return save(`/api/zip?${query(selection(entries, URL_BYTES_MAX))}`);
  return dir ? downloadFolder(path) : save(contentUrl({ path }));
}

/** @param {Entry} entry */
const rename = ({ name, path }) =>
  dialog(
    `Rename ${name}`,
    nameField("New name", name),
    "Rename",
    (fields) =>
      isUnchanged(fields.name, name) ||
      post("move", { path, to: join(parent(path), encodePath(fields.name)) }),
  );

/** @param {Entry[]} entries */
function move(entries) {
  const values = selection(entries);
  return dialog(`Move ${subject(entries)}`, folderPicker(values.path), "Move here", async ({ to }) => {
    await post("move-entries", { ...values, to });
    notify(`Moved ${subject(entries)} to ${decodePath(to)}.`);
  });
}

/**
 * The present place of a path in a snapshot.
 * @param {string} path
 */
const livePath = (path) => path.replace(/\/\.snapshots(\/[^/]+|$)|^\/\.snapshot-\d+-[^/]*/, "") || "/";

/**
 * A text field drops line breaks.
 * @param {string} typed
 * @param {string} name
 */
const isUnchanged = (typed, name) => typed === name.replace(/[\r\n]/g, "");

/** @param {Entry[]} entries */
async function copy(entries) {
  const values = selection(entries);
  const one = entries.length === 1 && entries[0];
  const content = [
    one && nameField("Name", one.name),
    folderPicker(await nearestFolder(livePath(values.path))),
  ];

  return dialog(`Copy ${subject(entries)}`, content, "Copy here", async ({ to, name }) => {
    const newName = one && !isUnchanged(name, one.name) && name;
    const { skipped } = await run("copy-entries", { ...values, to, new_name: newName });
    notify(`Copied ${subject(entries)} to ${decodePath(newName ? join(to, encodePath(newName)) : to)}.`);
    if (skipped)
      notify(new Error(`The copy lacks ${count(skipped, "special file")}, such as pipes or devices.`));
  });
}

/** @param {Deleted[]} deleted */
const undo = (deleted) =>
  restoreAll(deleted, ({ path, tree }) => run("restore-trash", { path, tree: Number(tree) }));

/**
 * What the trash will do with a selection.
 * @param {import("../api.js").Values} values
 */
async function outlook(values) {
  const { trash, warnings } = await post("check-delete", values);
  if (warnings.length) return warnings.map((warning) => h("div.banner.warn", {}, warning));
  return trash ? `The trash keeps deleted files for ${trashTime(trash)}.` : "";
}

/** @param {Entry[]} entries */
function remove(entries) {
  const values = selection(entries);
  return dialog(`Delete ${subject(entries)}?`, outlook(values), "Delete", async () => {
    const deleted = await run("delete-entries", values);
    const kept = deleted.filter(({ tree }) => tree !== null);
    const missing = deleted.length - kept.length;

    const warning = missing
      ? ` Your trash does not keep all of ${deleted.length > 1 ? `${missing} of them` : "it"}.`
      : "";
    notify(`Deleted ${subject(entries)}.${warning}`, kept.length ? () => undo(kept) : undefined);
  });
}

/**
 * @param {Entry[]} entries
 * @param {Rights} rights
 * @returns {Action[]}
 */
export function actionsFor(entries, { writable, snapshot, readOnly }) {
  const one = entries.length === 1 && entries[0];
  return [
    { icon: "download", label: "Download", run: () => download(entries) },
    one && !one.dir && { icon: "share", label: "Share", run: () => share(one) },
    one && writable && { icon: "rename", label: "Rename", run: () => rename(one) },
    !readOnly && { icon: "copy", label: "Copy", run: () => copy(entries) },
    writable && { icon: "move", label: "Move", run: () => move(entries) },
    one &&
      !snapshot && {
        icon: "history",
        label: one.dir ? "Snapshots" : "Versions",
        run: () => showHistory(one.path, !readOnly),
      },
    one && { icon: "details", label: "Details", run: () => details(one) },
    writable && { icon: "trash", label: "Delete", run: () => remove(entries) },
  ].filter((action) => action !== false);
}

/** @param {Action} action */
export const actionButton = (action) => button([icon(action.icon), action.label], action.run);

/**
 * Opens a menu below a button, or as near to it as the window allows.
 * @param {HTMLElement} anchor
 * @param {Action[]} actions
 */
export function showMenu(anchor, actions) {
  const menu = h("dialog.menu", { "aria-label": "Actions" }, actions.map(actionButton));
  menu.addEventListener("click", () => menu.close(), { capture: true });
  menu.onclose = () => menu.remove();
  document.body.append(menu);
  menu.showModal();

  const { right, bottom } = anchor.getBoundingClientRect();
  menu.style.left = `${Math.max(0, right - menu.offsetWidth)}px`;
  menu.style.top = `${Math.max(0, Math.min(bottom, innerHeight - menu.offsetHeight))}px`;
}
