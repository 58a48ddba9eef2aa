// The page Identities.

import { encodePath, get, post } from "../api.js";
import { badge, button, card, dialog, field, h, table, time } from "../ui.js";
import { copyField, offerCredential } from "./secrets.js";

/** @import { Identity, Keys } from "../responses.js" */

/** @param {Keys} keys */
const keyFields = (keys) =>
  keys.access_key && [copyField("Access key", keys.access_key), copyField("Secret key", keys.secret_key)];

/** @param {string} name */
async function showKeys(name) {
  const shown = h("div.stack", {}, keyFields(await post("access-key", { name })));
  const replace = () =>
    dialog(
      `Replace the secret key of ${name}?`,
      "The old key, its sessions, its share links and its mount credentials stop working.",
      "Replace",
      async () =>
        shown.replaceChildren(h("div.stack", {}, keyFields(await post("replace-secret", { name })))),
    );
  dialog(`Keys of ${name}`, [shown, h("div", {}, button("Replace secret", replace))]);
}

const createIdentity = () =>
  dialog(
    "New identity",
    [
      field("Name", "name", { required: true }),
      field("Act as user", "user", { placeholder: "UID:GID, such as 1001:1001" }),
      h("small", {}, "Without a user, it can act as anyone, root included."),
      field("Confine to folder", "folder", { required: true, value: "/" }),
      h("small", {}, "A new or empty folder, such as /home/ann, becomes the user's own."),
      field("Expires after", "expires", { placeholder: "such as 30d; if empty, never" }),
      field("Read-only", "read_only", { type: "checkbox" }),
      field("Admin", "admin", { type: "checkbox" }),
    ],
    "Create",
    async ({ folder, ...fields }) => {
      const created = await post("create-identity", { ...fields, path: encodePath(folder) });
      const name = fields.name.trim();
      offerCredential(`${name} was created`, { ...created, name }, (download) => [
        created.done.length > 0 && h("div.banner.good", {}, created.done.join(" ")),
        created.warnings.map((text) => h("div.banner.warn", { role: "alert" }, text)),
        keyFields(created),
        h("p", {}, "Mounts and the dfs command need this file. It is available only now."),
        download,
      ]);
    },
  );

/** @param {Identity} identity */
const revoke = ({ name, warning }) =>
  dialog(
    `Revoke ${name}?`,
    [
      warning && h("div.banner.bad", {}, warning),
      h(
        "p",
        {},
        "Its sessions end, and its credentials, keys and links stop working. This cannot be undone.",
      ),
      warning && field(`To revoke it anyway, type ${name}`, "confirm", { required: true }),
    ],
    "Revoke",
    (fields) => post("revoke", { ...fields, name }),
  );

/** @param {Identity} identity */
function cells(identity) {
  const { name, role, path, user, read_only: readOnly, expires, active, revoked } = identity;
  const isServer = ["chunkd", "master"].includes(role);
  return [
    h("span.identity-name", {}, name),
    [identity.mount_credential ? "mount" : role, user && ` ${user}`, readOnly && ", read-only"],
    !isServer && h("span.identity-name", {}, path || "/"),
    expires ? time(expires) : "never",
    active ? badge("good", "active") : badge("", revoked ? "revoked" : "expired"),
    active && [
      !isServer && !identity.mount_credential && button("Keys", () => showKeys(name)),
      button("Revoke", () => revoke(identity)),
    ],
  ];
}

export async function identities() {
  const all = await get("identities");
  const rows = all.sort((a, b) => Number(b.active) - Number(a.active)).map(cells);
  return h(
    "div.stack",
    {},
    h("div.row", {}, h("h1", {}, "Identities"), button("New identity", createIdentity, "primary")),
    card(
      "",
      table(["Name", "Role", "Folder", ["Expires", "faint"], "State", ["Actions", "right"]], rows, ""),
    ),
  );
}
