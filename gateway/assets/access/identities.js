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

const addUser = () =>
  dialog(
    "New user",
    [
      field("Name", "name", { required: true }),
      h("small", {}, "The user gets a private folder in /home, and an identity."),
      field("Quota", "quota", { placeholder: "such as 100GiB; if empty, none" }),
      field("Teams", "teams", { placeholder: "such as physics, workshop" }),
      h("small", {}, "Each team has a folder in /teams that only its members can use."),
      field("User id", "uid", { placeholder: "if empty, the name's or a free one" }),
      field("Further groups", "groups", { placeholder: "names or numbers" }),
      field("Sees only the home", "confine", { type: "checkbox" }),
    ],
    "Add",
    async (fields) => {
      const added = await post("add-user", fields);
      const name = fields.name.trim();
      const teams = added.teams.length > 0 ? ` Teams: ${added.teams.join(", ")}.` : "";
      const summary = [
        h("div.banner.good", {}, `${name} is user ${added.uid}, with the home ${added.home}.${teams}`),
        added.warnings.map((text) => h("div.banner.warn", { role: "alert" }, text)),
      ];
      if (added.credential === null) {
        dialog(`${name} was there already`, [summary, "The keys and the credential stay as they are."]);
        return;
      }
      offerCredential(`${name} was added`, { name, credential: added.credential }, (download) => [
        summary,
        keyFields(added),
        h("p", {}, "Mounts and the dfs command need this file. It is available only now."),
        download,
      ]);
    },
  );

/** @param {Identity} identity */
function change({ name, path, user_names: userNames }) {
  const oldFolder = path || "/";
  const oldGroups = userNames?.slice(userNames.indexOf(":") + 1);
  dialog(
    `Change ${name}`,
    [
      field("Confine to folder", "folder", { required: true, value: oldFolder }),
      oldGroups && field("Groups", "groups", { required: true, value: oldGroups }),
      h("small", {}, "Its credentials and keys stay valid. Running mounts and sessions follow at once."),
    ],
    "Change",
    // An untouched path may by now be that of another folder.
    ({ folder, groups }) =>
      post("change-identity", {
        name,
        path: folder === oldFolder ? "" : encodePath(folder),
        groups: groups === oldGroups ? "" : groups,
      }),
  );
}

const createIdentity = () =>
  dialog(
    "New identity",
    [
      field("Name", "name", { required: true }),
      field("Act as user", "user", { placeholder: "a name, or such as 1001:1001" }),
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
  const { name, role, path, user_names: user, read_only: readOnly, expires, active, revoked } = identity;
  const isServer = ["chunkd", "master"].includes(role);
  return [
    h("span.identity-name", {}, name),
    [identity.mount_credential ? "mount" : role, user && ` ${user}`, readOnly && ", read-only"],
    !isServer && h("span.identity-name", {}, path || "/"),
    expires ? time(expires) : "never",
    active ? badge("good", "active") : badge("", revoked ? "revoked" : "expired"),
    active && [
      !isServer && !identity.mount_credential && button("Keys", () => showKeys(name)),
      ["user", "machine"].includes(role) &&
        !identity.mount_credential &&
        button("Change", () => change(identity)),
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
    h(
      "div.row",
      {},
      h("h1", {}, "Identities"),
      button("New identity", createIdentity),
      button("New user", addUser, "primary"),
    ),
    card(
      "",
      table(["Name", "Role", "Folder", ["Expires", "faint"], "State", ["Actions", "right"]], rows, ""),
    ),
  );
}
