// The lists of versions and snapshots.

import { contentUrl, decodePath, encodePath, get, join, post } from "./api.js";
import { run } from "./progress.js";
import {
  askingBeforeLoss,
  badge,
  button,
  closeDialogs,
  count,
  dialog,
  field,
  h,
  link,
  notify,
  size,
  table,
  time,
} from "./ui.js";

/** @import { Values } from "./api.js" */
/** @import { Commands } from "./responses.js" */
/** @import { Columns } from "./ui.js" */

/** @type {Columns} */
const COLUMNS = [
  ["Name", "wide"],
  ["Taken", "faint"],
  ["Actions", "right"],
];

/**
 * @param {string} name
 * @param {string} path
 */
const snapshotLink = (name, path) => h("a", { href: link("files", path), onclick: closeDialogs }, name);

/**
 * A file's versions, or a folder's snapshots and those above it.
 * @param {string} path
 * @param {boolean} writable
 */
export async function historyOf(path, writable) {
  const { dir, entries } = await get("history", { path });
  const above = dir ? await get("snapshots-above", { path }) : [];

  /**
   * @param {keyof Commands} call
   * @param {string} id
   * @param {string} done
   */
  const change = (call, id, done) =>
    post(call, { path, id })
      .then(closeDialogs)
      .then(() => notify(done));

  const effect = dir
    ? "Changed and deleted files return to their state in the snapshot. Newer files stay, and so do permissions that were narrowed since."
    : "The current content is kept as a version.";
  const restore = (/** @type {Values} */ source) =>
    askingBeforeLoss("Restore", async (force) => {
      const { kept_closed: closed } = await run("restore", { path, ...source, force });
      const note = dir
        ? ` Permissions stay narrower than in the snapshot for ${count(closed, "item")}.`
        : " The file is now closed to those who could not read that version.";
      closeDialogs();
      notify(`Restored.${closed ? note : ""}`);
    });

  /**
   * @param {string} name
   * @param {Values} source
   */
  function restoreButton(name, source) {
    const title = dir ? `Restore ${decodePath(path)} from snapshot ${name}?` : `Restore version ${name}?`;
    return button("Restore", () => dialog(title, effect, "Restore", () => restore(source)));
  }

  const rows = entries.map(({ id, name, created, locked_until: locked, size: bytes }) => [
    dir
      ? snapshotLink(name, join(path, `.snapshots/${id}`))
      : h("a", { href: contentUrl({ path, id }), download: "" }, `Version ${name} (${size(bytes)})`),
    time(created),
    writable && [
      restoreButton(name, { id }),
      dir &&
        ((locked ?? 0) > Date.now()
          ? badge("", "locked")
          : button("Delete", () =>
              dialog(`Delete snapshot ${name}?`, "This cannot be undone.", "Delete", () =>
                change("delete-snapshot", id, "Snapshot deleted."),
              ),
            )),
    ],
  ]);
  const rowsAbove = above.map(({ name, created, folder, path: from }) => [
    [snapshotLink(name, from), folder && h("small", {}, ` of ${folder}`)],
    time(created),
    writable && restoreButton(name, { from }),
  ]);
  const take = () =>
    dialog(
      "Take a snapshot",
      field("Name", "name", { required: true, value: new Date().toISOString().slice(0, 10) }),
      "Take",
      ({ name }) => change("create-snapshot", encodePath(name), "Snapshot taken."),
    );

  const none = `This folder has no snapshots${above.length ? " of its own" : ""}.`;
  return [
    table(COLUMNS, rows, dir ? none : "No versions of this file are kept."),
    dir && writable && h("p", {}, button("Take a snapshot", take)),
    above.length > 0 &&
      h("section", {}, h("h3", {}, "Snapshots of the folders above"), table(COLUMNS, rowsAbove, "")),
  ];
}

/**
 * @param {string} path
 * @param {boolean} writable
 */
export const showHistory = async (path, writable) =>
  dialog(`History of ${decodePath(path)}`, await historyOf(path, writable));
