// The page Storage: a folder's policy, quotas and snapshots.

import { decodePath, encodePath, get, post } from "./api.js";
import { historyOf } from "./history.js";
import {
  askingBeforeLoss,
  bar,
  button,
  card,
  dialog,
  field,
  form,
  h,
  heading,
  link,
  size,
  table,
  tile,
} from "./ui.js";

/** @import { QuotaUsage } from "./responses.js" */
/** @import { Route } from "./ui.js" */

/**
 * @param {string} path
 * @param {Partial<QuotaUsage>} [old]
 */
const setQuota = (path, old = {}) =>
  dialog(
    `Quota of ${decodePath(path)}`,
    [
      field("Size", "bytes", {
        value: old.bytes_limit ?? "",
        placeholder: "such as 100GiB; if empty, no limit",
      }),
      field("Files and folders", "files", {
        value: old.files_limit ?? "",
        placeholder: "if empty, no limit",
      }),
    ],
    "Save",
    (fields) => askingBeforeLoss("Save", (force) => post("quota", { path, ...fields, force })),
  );

/** @param {number} seconds */
export const trashTime = (seconds) => (seconds ? `${Number((seconds / 3600).toPrecision(3))} h` : "off");

/**
 * @param {string} path
 * @param {boolean} [isFolder]
 */
export const setPolicy = (path, isFolder = true) =>
  dialog(
    `Policy of ${decodePath(path)}`,
    [
      isFolder && "What is created directly in this folder inherits it. ",
      "An empty field stays as it is.",
      field("Replicas", "replicas", { placeholder: "0 for the cluster's default" }),
      field("Minimum durable copies", "min_replicas", { placeholder: "0 for the cluster's default" }),
      field("Erasure code", "erasure", { placeholder: "such as 4+2; off for replicas" }),
      field("Versions of each file", "versions", { placeholder: "0 for none" }),
      isFolder &&
        field("Time in the trash, always for everything below", "trash", {
          placeholder: "such as 7d; 0 for no trash",
          // The call takes a bare number as seconds, and a person means days.
          pattern: " *(0|.*[A-Za-z]) *",
          title: "A time with a unit, such as 7d",
        }),
      isFolder &&
        field("Also change the files and folders that are in it", "recursive", { type: "checkbox" }),
      h("div.banner.warn", {}, "A lower number of versions deletes a file's older ones for good."),
    ],
    "Save",
    (fields) => post("policy", { path, ...fields }),
  );

/** @param {Route} route */
export async function storage(route) {
  const { path } = route;
  const [policy, snapshots] = await Promise.all([
    get("storage", { path }),
    historyOf(path, !route.user.read_only),
  ]);
  const { quotas } = policy;

  /**
   * @param {number} used
   * @param {number | null} limit
   * @param {(value: number) => string} format
   */
  const usage = (used, limit, format) =>
    limit === null ? format(used) : [`${format(used)} of ${format(limit)}`, bar(used, limit, "Quota in use")];
  const rows = quotas.map((quota) => [
    h("a", { href: link("storage", quota.path) }, quota.name),
    usage(quota.counted_bytes, quota.bytes_limit, size),
    usage(quota.counted_files, quota.files_limit, String),
    button("Change", () => setQuota(quota.path, quota)),
  ]);
  const open = form(
    "row",
    ({ folder }) =>
      location.assign(link("storage", `/${encodePath(folder.split("/").filter(Boolean).join("/"))}`)),
    h("input", { name: "folder", "aria-label": "Folder", value: decodePath(path) }),
    h("button", {}, "Open folder"),
  );

  return h(
    "div.stack",
    {},
    h(
      "div.row",
      {},
      heading("Storage", route),
      open,
      button("Change policy", () => setPolicy(path), "primary"),
    ),
    h(
      "div.tiles",
      {},
      tile("Replicas", policy.replicas || "default"),
      tile("Minimum durable copies", policy.min_replicas || "default"),
      policy.erasure && tile("Erasure code", policy.erasure),
      tile("Versions", policy.versions || "off", "of new files here"),
      tile("Trash", trashTime(policy.trash)),
    ),
    card(
      "Folder quotas",
      table(
        ["Folder", "Size", ["Entries", "optional"], ["Actions", "right"]],
        rows,
        "There is no quota at or below this folder.",
      ),
      h(
        "p",
        {},
        button("Set this folder's quota", () =>
          setQuota(
            path,
            quotas.find((quota) => quota.name === decodePath(path)),
          ),
        ),
      ),
    ),
    card("Snapshots", snapshots),
  );
}
