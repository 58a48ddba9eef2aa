// The owner, the permissions and the policy of a file or a folder.

import { decodePath, get, post } from "../api.js";
import { setPolicy, trashTime } from "../storage.js";
import { button, dialog, field, h, notify, size, time } from "../ui.js";

/** @import { Entry, Properties } from "../responses.js" */

/**
 * Checkboxes and an octal number, which follow each other.
 * @param {string} mode
 * @param {boolean} isFolder
 */
function modeEditor(mode, isFolder) {
  const octal = field("Mode", "mode", {
    value: mode,
    required: true,
    pattern: "[0-7]{3,4}",
    title: "Such as 0644",
  });
  const input = octal.querySelector("input");
  const bits = () => parseInt(input.value, 8);

  /**
   * @param {string} label
   * @param {number} bit
   */
  const checkbox = (label, bit) => {
    const onchange = () => (input.value = (bits() ^ bit).toString(8).padStart(4, "0"));
    const box = field(label, "", { type: "checkbox", checked: (bits() & bit) > 0, onchange });
    input.addEventListener("input", () => (box.querySelector("input").checked = (bits() & bit) > 0));
    return box;
  };

  const rights = ["Read", "Write", isFolder ? "Enter" : "Run"];
  const groups = ["Owner", "Group", "Others"].map((who, row) =>
    h(
      "fieldset",
      {},
      h("legend", {}, who),
      rights.map((right, at) => checkbox(right, 0o400 >> (3 * row + at))),
    ),
  );
  return { octal, groups };
}

/**
 * @param {Entry} entry
 * @param {Properties} known
 */
async function describe(entry, known) {
  const { path, dir } = entry;
  const trash =
    dir &&
    (await get("storage", { path }).then(
      ({ trash }) => trashTime(trash),
      (error) => error.message,
    ));

  const facts = Object.entries({
    Path: decodePath(path),
    Size: !dir && size(entry.size),
    Created: time(known.created),
    Modified: time(entry.modified),
    Replicas: known.replicas || "default",
    "Durable copies": known.min_replicas || "default",
    "Erasure code": known.erasure ?? "off",
    Class: known.class,
    Versions: known.versions || "off",
    Trash: trash,
  }).filter(([, value]) => value);
  return facts.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
}

/** @param {Entry} entry */
export async function details(entry) {
  const { path, dir } = entry;
  const known = await get("properties", { path });
  const facts = h("dl.facts", {}, await describe(entry, known));
  const changePolicy = async () => {
    await setPolicy(path, dir);
    facts.replaceChildren(...(await describe(entry, await get("properties", { path }))));
  };

  const { octal, groups } = modeEditor(known.mode, dir);
  const shown = { uid: known.user ?? known.uid, gid: known.group ?? known.gid, mode: known.mode };
  const id = { required: true, title: "A number or a name" };
  const content = [
    facts,
    known.changeable && h("div", {}, button("Change policy", changePolicy)),
    h(
      "fieldset.thirds",
      { disabled: !known.changeable, "aria-label": "Permissions" },
      field("User", "uid", { ...id, value: shown.uid }),
      field("Group", "gid", { ...id, value: shown.gid }),
      octal,
      groups,
    ),
    known.acl && h("small", {}, "An access control list gives further users up to the rights of the group."),
    dir && h("small", {}, "What is in the folder keeps its own owner and permissions."),
  ];
  if (!known.changeable) return dialog(entry.name, content);

  return dialog(entry.name, content, "Save", async (fields) => {
    const changed = (/** @type {"uid" | "gid" | "mode"} */ name) =>
      fields[name] !== String(shown[name]) && fields[name];
    await post("permissions", { path, uid: changed("uid"), gid: changed("gid"), mode: changed("mode") });
    notify("Saved.");
  });
}
