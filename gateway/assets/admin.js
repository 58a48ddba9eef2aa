// The pages Identities and Storage.

import { decodePath, encodePath, get, post } from "./api.js";
import { historyOf } from "./history.js";
import {
  badge,
  bar,
  button,
  card,
  copyable,
  dialog,
  field,
  form,
  h,
  heading,
  link,
  size,
  table,
  tile,
  time,
} from "./ui.js";

/** @import { Keys, QuotaUsage } from "./responses.js" */
/** @import { Route } from "./ui.js" */

/**
 * @param {string} name
 * @param {Keys} keys
 */
function showKeys(name, { access_key: access, secret_key: secret, credential }) {
  const file =
    credential &&
    h(
      "a",
      { href: URL.createObjectURL(new Blob([credential])), download: `${name}.credential` },
      "Download the credential",
    );
  dialog(`Keys of ${name}`, [
    copyable("Access key", access),
    copyable("Secret key", secret),
    file && h("p", {}, file, " for mounts and the dfs command. It is available only now."),
  ]);
}

const createIdentity = () =>
  dialog(
    "New identity",
    [
      field("Name", "name", { required: true }),
      field("Confine to folder", "folder", { required: true, value: "/" }),
      field("Act as user", "user", { placeholder: "UID:GID; if empty, as any user, root included" }),
      field("Expires after", "expires", { placeholder: "such as 30d; if empty, never" }),
      field("Read-only", "read_only", { type: "checkbox" }),
      field("Admin", "admin", { type: "checkbox" }),
    ],
    "Create",
    async (fields) =>
      showKeys(fields.name, await post("create-identity", { ...fields, path: encodePath(fields.folder) })),
  );

export async function identities() {
  const rows = (await get("identities")).map(
    ({ name, role, path, user, read_only: readOnly, expires, active, revoked }) => [
      name,
      [role, user && ` ${user}`, readOnly && ", read-only"],
      role !== "chunkd" && (path || "/"),
      expires ? time(expires) : "never",
      active ? badge("good", "active") : badge("", revoked ? "revoked" : "expired"),
      active && [
        role !== "chunkd" && button("Keys", async () => showKeys(name, await post("access-key", { name }))),
        button("Revoke", () =>
          dialog(
            `Revoke ${name}?`,
            "Its sessions end, and its credential, keys and links stop working. This cannot be undone.",
            "Revoke",
            () => post("revoke", { name }),
          ),
        ),
      ],
    ],
  );

  return h(
    "div.stack",
    {},
    h("div.row", {}, h("h1", {}, "Identities"), button("New identity", createIdentity, "primary")),
    card(
      "",
      table(
        [
          "Name",
          ["Role", "optional"],
          ["Folder", "optional"],
          ["Expires", "optional.faint"],
          "State",
          ["Actions", "right"],
        ],
        rows,
        "",
      ),
    ),
  );
}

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
    (fields) => post("quota", { path, ...fields }),
  );

/** @param {string} path */
const setPolicy = (path) =>
  dialog(
    `Policy of ${decodePath(path)}`,
    [
      "New files in this folder inherit it. An empty field stays as it is.",
      field("Replicas", "replicas", { placeholder: "0 for the cluster's default" }),
      field("Minimum durable copies", "min_replicas", { placeholder: "0 for the cluster's default" }),
      field("Erasure code", "erasure", { placeholder: "such as 4+2; off for replicas" }),
      field("Versions of each file", "versions", { placeholder: "0 for none" }),
      field("Time in the trash", "trash", {
        placeholder: "such as 7d; 0 for no trash",
        // The call takes a bare number as seconds, and a person means days.
        pattern: " *(0|.*[A-Za-z]) *",
        title: "A time with a unit, such as 7d",
      }),
    ],
    "Save",
    (fields) => post("policy", { path, ...fields }),
  );

/** @param {Route} route */
export async function storage(route) {
  const { path } = route;
  const [policy, snapshots] = await Promise.all([get("storage", { path }), historyOf(path)]);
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
    usage(quota.bytes, quota.bytes_limit, size),
    usage(quota.files, quota.files_limit, String),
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
      tile("Versions", policy.versions || "off"),
      tile("Trash", policy.trash ? `${Number((policy.trash / 3600).toPrecision(3))} h` : "off"),
    ),
    card(
      "Quotas",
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
