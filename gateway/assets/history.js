// The lists of versions and snapshots.

import { contentUrl, decodePath, encodePath, get, join, post } from "./api.js";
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

/** @import { Commands } from "./responses.js" */

/**
 * A file's versions, or a folder's snapshots.
 * @param {string} path
 * @param {boolean} writable
 */
export async function historyOf(path, writable) {
  const { dir, entries } = await get("history", { path });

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
  const restore = (/** @type {string} */ id) =>
    askingBeforeLoss("Restore", async (force) => {
      const { kept_closed: closed } = await post("restore", { path, id, force });
      const note = dir
        ? ` Permissions stay narrower than in the snapshot for ${count(closed, "item")}.`
        : " The file is now closed to those who could not read that version.";
      closeDialogs();
      notify(`Restored.${closed ? note : ""}`);
    });

  const rows = entries.map(({ id, name, created, locked_until: locked, size: bytes }) => [
    dir
      ? h("a", { href: link("files", join(path, `.snapshots/${id}`)), onclick: closeDialogs }, name)
      : h("a", { href: contentUrl({ path, id }), download: "" }, `Version ${name} (${size(bytes)})`),
    time(created),
    writable && [
      button("Restore", () =>
        dialog(`Restore ${dir ? "snapshot" : "version"} ${name}?`, effect, "Restore", () => restore(id)),
      ),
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
  const take = () =>
    dialog(
      "Take a snapshot",
      field("Name", "name", { required: true, value: new Date().toISOString().slice(0, 10) }),
      "Take",
      ({ name }) => change("create-snapshot", encodePath(name), "Snapshot taken."),
    );

  return [
    table(
      [
        ["Name", "wide"],
        ["Taken", "faint"],
        ["Actions", "right"],
      ],
      rows,
      dir ? "This folder has no snapshots." : "No versions of this file are kept.",
    ),
    dir && writable && h("p", {}, button("Take a snapshot", take)),
  ];
}

/**
 * @param {string} path
 * @param {boolean} writable
 */
export const showHistory = async (path, writable) =>
  dialog(`History of ${decodePath(path)}`, await historyOf(path, writable));
