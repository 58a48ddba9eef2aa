// The folder picker.

import { decodePath, encodePath, get, join, parent, post } from "../api.js";
import { button, continuation, dialog, field, h, icon } from "../ui.js";

/**
 * @param {string} label
 * @param {string} [value]
 */
export const nameField = (label, value) =>
  field(label, "name", { value, required: true, pattern: "[^\\/]+", title: "A name without a slash" });

/** @param {string} dir */
export const newFolder = (dir) =>
  dialog("New folder", nameField("Name"), "Create", ({ name }) =>
    post("mkdir", { path: join(dir, encodePath(name)) }),
  );

/**
 * The last folder of a path that can be opened.
 * @param {string} path
 * @returns {Promise<string>}
 */
export async function nearestFolder(path) {
  if (path === "/") return path;
  return get("properties", { path: join(path, "") }).then(
    () => path,
    () => nearestFolder(parent(path)),
  );
}

/**
 * Gives its form the field `to`: the path of the folder that is open.
 * @param {string} start
 */
export function folderPicker(start) {
  const node = h("div.stack", { role: "group", "aria-label": "Folder", tabindex: -1 });

  /** @param {string} path */
  function open(path) {
    const list = h("div");
    let /** @type {string | undefined} */ after;
    const load = async () => {
      const { entries, next } = await get("files", { path, after });
      const folders = entries.filter((entry) => entry.dir);
      list.append(
        ...folders.map((folder) => button([icon("files"), folder.name], () => open(folder.path), "name")),
      );
      if (!list.hasChildNodes()) list.append(h("p.empty", {}, "No folders here."));

      after = next ?? undefined;
      return next !== null && folders.length === entries.length;
    };

    node.replaceChildren(
      h("input", { type: "hidden", name: "to", value: path }),
      h(
        "div.row",
        {},
        h("span.grow", {}, "To ", h("strong", {}, decodePath(path))),
        path !== "/" && button("Up", () => open(parent(path))),
        button("New folder", () => newFolder(path).then(() => open(path))),
      ),
      h("div.folders", {}, list, continuation(load)),
    );
    node.focus();
  }

  open(start);
  return node;
}
