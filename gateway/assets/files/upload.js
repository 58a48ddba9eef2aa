// Uploads of chosen or dropped files and folders, with progress.

import { encodePath, join, post, statusOf } from "../api.js";
import { bar, button, card, count, dialog, h, notify, reload, size } from "../ui.js";
import { isTemporary, send } from "./transfer.js";

/** @typedef {{name: string, file?: File}} Item A relative path. Without a file it is an empty folder. */

export const NO_EMPTY_FOLDERS = "“Upload folder” leaves out empty folders. A drop includes them.";
const PARALLEL = 4;
const NAMES_SHOWN = 10;
let running = 0;

export const isUploading = () => running > 0;
addEventListener("beforeunload", (event) => isUploading() && event.preventDefault());

/**
 * @param {number} total bytes
 * @param {() => void} cancel
 */
function showProgress(total, cancel) {
  const progress = bar(0, total, "Upload");
  const label = h("span.grow", { "aria-live": "off" }, "Uploading");
  const box = card("", h("div.row", {}, label, button("Stop", cancel)), progress);
  document.getElementById("notices")?.append(box);

  const followFile = () => {
    let counted = 0;
    const advance = (/** @type {number} */ bytes) => {
      progress.value += bytes - counted;
      counted = bytes;
      label.textContent = `Uploading: ${size(progress.value)} of ${size(total)}`;
    };
    return { advance, wait: (/** @type {string} */ cause) => (label.textContent = `Trying again. ${cause}`) };
  };
  return { followFile, remove: () => box.remove() };
}

/** @param {string[]} lines */
const firstOf = (lines) =>
  lines.length > NAMES_SHOWN
    ? [...lines.slice(0, NAMES_SHOWN), `and ${lines.length - NAMES_SHOWN} more`]
    : lines;

/**
 * @param {string} dir
 * @param {Item[]} items
 * @param {boolean} [replace]
 */
async function upload(dir, items, replace = false) {
  const stop = new AbortController();
  const total = items.reduce((sum, { file }) => sum + (file?.size ?? 0), 0);
  const progress = showProgress(total, () => stop.abort(new Error("Stopped.")));
  const queue = items.values();
  const /** @type {Item[]} */ existing = [];
  const /** @type {string[]} */ failures = [];

  const sendItem = async (/** @type {Item} */ { name, file }) => {
    const path = join(dir, encodePath(name));
    stop.signal.throwIfAborted();
    if (file) await send({ file, path, replace, signal: stop.signal, ...progress.followFile() });
    else await post("mkdir", { path, parents: true });
  };
  const work = async () => {
    for (const item of queue)
      await sendItem(item).catch((error) => {
        if (statusOf(error) === 409 && !replace) existing.push(item);
        else failures.push(`${item.name}: ${error.message}`);
        if (statusOf(error) === 401 || (item.file && isTemporary(error))) stop.abort(error);
      });
  };

  running++;
  await Promise.all(Array.from({ length: PARALLEL }, work));
  running--;
  progress.remove();

  const done = items.length - failures.length - existing.length;
  if (done) notify(`Uploaded ${count(done, "item")}.`);
  if (failures.length)
    notify(new Error([`${failures.length} not uploaded.`, ...firstOf(failures)].join("\n")));
  reload();

  const names = h(
    "div",
    {},
    firstOf(existing.map(({ name }) => name)).map((name) => h("p", {}, name)),
  );
  if (existing.length && (await dialog("Replace existing files?", names, "Replace")))
    await upload(dir, existing, true);
}

/**
 * @param {string} dir
 * @param {boolean} ofFolder
 */
export function uploadButton(dir, ofFolder) {
  const input = h("input", { type: "file", hidden: true, multiple: true, webkitdirectory: ofFolder });
  input.onchange = async () => {
    const items = [...input.files].map((file) => ({ name: file.webkitRelativePath || file.name, file }));
    await upload(dir, items);
    // The browser does not even tell the page whether there were any.
    if (ofFolder) notify(NO_EMPTY_FOLDERS);
  };

  const opener = button(
    ofFolder ? "Upload folder" : "Upload files",
    () => input.click(),
    ofFolder ? "" : "primary",
  );
  if (ofFolder) opener.title = NO_EMPTY_FOLDERS;
  return [input, opener];
}

/**
 * @param {any} entry a file, or an entry of the File and Directory Entries API
 * @returns {Promise<Item[]>}
 */
async function itemsOf(entry) {
  if (entry instanceof File) return [{ name: entry.name, file: entry }];
  const name = entry.fullPath.slice(1);
  if (entry.isFile)
    return [{ name, file: await new Promise((resolve, reject) => entry.file(resolve, reject)) }];

  const reader = entry.createReader();
  const /** @type {Item[][]} */ found = [];
  for (;;) {
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (!batch.length) return found.length ? found.flat() : [{ name }];
    for (const child of batch) found.push(await itemsOf(child));
  }
}

/**
 * @param {HTMLElement} area
 * @param {string} dir
 */
export function acceptDrops(area, dir) {
  area.ondragover = area.ondragleave = (event) => {
    event.preventDefault();
    area.classList.toggle("over", event.type === "dragover");
  };
  area.ondrop = (event) => {
    event.preventDefault();
    area.classList.remove("over");
    const entries = [...(event.dataTransfer?.items ?? [])]
      .map((item) => item.webkitGetAsEntry() ?? item.getAsFile())
      .filter(Boolean);
    Promise.all(entries.map(itemsOf))
      .then((items) => upload(dir, items.flat()))
      .catch(notify);
  };
  return area;
}
