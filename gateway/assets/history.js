// The page Trash, and the lists of versions and snapshots.

import { contentUrl, decodePath, encodePath, get, join, post } from "./api.js";
import {
  badge,
  button,
  card,
  dialog,
  field,
  h,
  heading,
  icon,
  link,
  notify,
  pager,
  reload,
  size,
  table,
  time,
} from "./ui.js";

/** @import { Commands } from "./responses.js" */
/** @import { Route } from "./ui.js" */

/** @param {Route} route */
export async function trash(route) {
  const listing = await get("trash", { path: route.path, offset: route.options.offset });
  const rows = listing.entries.map(({ id, name, path, dir, size: bytes, deleted }) => {
    const restore = () =>
      post("restore-trash", { path, id: !dir && id, tree: dir && id })
        .then(() => notify(`Restored ${name}.`))
        .finally(reload);
    return [
      h("span.name", {}, icon(dir ? "files" : "file"), name),
      !dir && size(bytes),
      time(deleted),
      button("Restore", restore),
    ];
  });

  return h(
    "div.stack",
    {},
    heading("Trash", route),
    card(
      "",
      table(
        [
          ["Path", "wide"],
          ["Size", "right"],
          ["Deleted", "optional.faint"],
          ["Actions", "right"],
        ],
        rows,
        "The trash is empty.",
      ),
    ),
    pager(route, listing),
  );
}

const closeDialogs = () => document.querySelectorAll("dialog").forEach((open) => open.close());

/**
 * A file's versions, or a folder's snapshots.
 * @param {string} path
 */
export async function historyOf(path) {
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
    ? "Changed and deleted files return to their state in the snapshot. Newer files stay."
    : "The current content is kept as a version.";
  const rows = entries.map(({ id, name, created, locked_until: locked, size: bytes }) => [
    dir
      ? h("a", { href: link("files", join(path, `.snapshots/${id}`)), onclick: closeDialogs }, name)
      : h("a", { href: contentUrl({ path, id }), download: "" }, `Version ${name} (${size(bytes)})`),
    time(created),
    [
      button("Restore", () =>
        dialog(`Restore ${dir ? "snapshot" : "version"} ${name}?`, effect, "Restore", () =>
          change("restore", id, "Restored."),
        ),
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
    dir && h("p", {}, button("Take a snapshot", take)),
  ];
}

/** @param {string} path */
export const showHistory = async (path) => dialog(`History of ${decodePath(path)}`, await historyOf(path));
