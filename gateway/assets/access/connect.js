// The page Connect: the user's keys, mount credentials, and commands for clients.

import { post } from "../api.js";
import { button, card, dialog, field, h, notify, table, time } from "../ui.js";
import { command, copyButton, copyField, offerCredential } from "./secrets.js";

/** @import { Connection, Endpoint } from "../responses.js" */

const HIDDEN = "•".repeat(16);

const replaceSecret = () =>
  dialog(
    "Replace your secret key?",
    [
      h("p", {}, "Do this if somebody else may know it. You stay signed in here. These end within seconds:"),
      h(
        "ul",
        {},
        h("li", {}, "the old key in S3 and WebDAV clients, and your other sessions"),
        h("li", {}, "all your share links"),
        h("li", {}, "the mount credentials on this page. Unmount first, or their unsaved writes are lost"),
      ),
    ],
    "Replace",
    () => post("replace-secret").then(() => notify("You have a new secret key.")),
  );

/**
 * The kernel checks permissions by the numbers of the computer's own users.
 * @param {Connection} connection
 */
const uidNote = ({ uid, gid }) =>
  uid === null
    ? h("p", {}, "Each user of the mount acts with the uid that they have on that computer.")
    : h(
        "p",
        {},
        "Mount as a user with ",
        h("strong", {}, `uid ${uid}`),
        `. Your files belong to ${uid}:${gid}, so the computer denies any other uid access to the private ones. `,
        h("code", {}, "id -u"),
        " prints your uid there.",
      );

/** @param {Connection} connection */
const createMount = (connection) =>
  dialog(
    "New mount credential",
    field("Computer", "label", { required: true, maxlength: 24, placeholder: "such as laptop" }),
    "Create",
    async (fields) => {
      const created = await post("create-mount-credential", fields);
      offerCredential(`Mount on ${fields.label}`, created, (download) => [
        h("p", {}, "Save this file now, and keep it private. There is no other copy."),
        download,
        h("div", {}, "Then run this in its folder:", command("mounting", created.command)),
        uidNote(connection),
      ]);
    },
  );

/** @param {string} name */
const revokeMount = (name) =>
  dialog(`Revoke ${name}?`, "Its mounts stop working, and their unsaved writes are lost.", "Revoke", () =>
    post("revoke-mount-credential", { name }),
  );

/** @param {Connection} connection */
function mountCard(connection) {
  const { mounts, mount_refusal: refusal, commands } = connection;
  const rows = mounts.map((mount) => [
    mount.name,
    time(mount.created),
    [
      copyButton(`the commands for ${mount.name}`, mount.command, "Copy commands"),
      button("Revoke", () => revokeMount(mount.name)),
    ],
  ]);
  const newest = mounts.at(-1);
  const canCreate = !refusal;

  let source = "Create a credential for each computer, or use the one from your admin.";
  if (refusal) source = `You cannot create a credential here: ${refusal}.`;

  return card(
    "",
    h(
      "div.row",
      {},
      h("h2", {}, "Mount"),
      canCreate && button("New mount credential", () => createMount(connection)),
    ),
    h("p.faint", {}, `Your files as a folder on Linux. ${source} Run this in the credential's folder.`),
    uidNote(connection),
    command("mounting", newest?.command ?? commands.mount),
    newest &&
      table(
        [
          ["Credential", "wide"],
          ["Created", "faint"],
          ["Actions", "right"],
        ],
        rows,
        "",
      ),
  );
}

export async function connect() {
  const connection = await post("connect");
  const { access_key: access, secret_key: secret, replaced, s3, webdav, commands } = connection;
  const keys = h("div.grid");
  const clients = h("div.stack");
  let isRevealed = false;
  const mask = (/** @type {string} */ text) => (isRevealed ? text : text.replaceAll(secret, HIDDEN));

  /**
   * @param {string} name
   * @param {Endpoint | null} endpoint
   * @param {string | null} text
   * @param {string} advice
   */
  function client(name, endpoint, text, advice) {
    if (!endpoint || !text) return card(name, h("p.faint", {}, "This gateway does not serve it."));
    const warning = "This address works only on the gateway's own machine. Ask an admin for a public one.";
    return card(
      name,
      h("p.faint", {}, advice),
      endpoint.unreachable && h("p.banner.warn", {}, warning),
      command(name, text, mask(text)),
    );
  }

  function draw() {
    reveal.textContent = isRevealed ? "Hide secret" : "Show secret";
    keys.replaceChildren(copyField("Access key", access), copyField("Secret key", secret, mask(secret)));
    clients.replaceChildren(
      client("S3", s3, commands.s3, `Your top folders are the buckets at ${s3?.url}, in path style.`),
      client("rclone", webdav ?? s3, commands.rclone, "Sets up a remote for copying and syncing."),
      client(
        "WebDAV",
        webdav,
        commands.webdav,
        `In a file manager, connect to ${webdav?.url}/ with the access key as user ` +
          `and the secret key as password.`,
      ),
    );
  }

  const reveal = button("", () => {
    isRevealed = !isRevealed;
    draw();
  });
  draw();

  return h(
    "div.stack",
    {},
    h("h1", {}, "Connect"),
    card(
      "",
      h("div.row", {}, h("h2", {}, "Your keys"), reveal, button("Replace secret", replaceSecret)),
      h(
        "p.faint",
        {},
        "For this console, S3 and WebDAV. Copied commands contain the secret key.",
        replaced && ` It was last replaced on ${time(replaced)}.`,
      ),
      keys,
    ),
    mountCard(connection),
    clients,
  );
}
