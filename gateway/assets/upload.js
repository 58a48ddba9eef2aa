// Uploads of chosen or dropped files and folders, with progress.

import { CSRF_HEADER, contentUrl, encodePath, join, post } from "./api.js";
import { bar, button, card, dialog, h, notify, reload, size } from "./ui.js";

/** @typedef {{name: string, file?: File}} Item A relative path. Without a file it is an empty folder. */

const PARALLEL = 4;

/**
 * `fetch` reports no progress of an upload.
 * @param {string} url
 * @param {File} file
 * @param {AbortSignal} signal
 * @param {(bytes: number) => void} advance
 * @returns {Promise<XMLHttpRequest>}
 */
function put(url, file, signal, advance) {
  const request = new XMLHttpRequest();
  const abort = () => request.abort();
  let sent = 0;
  request.open("PUT", url);
  request.setRequestHeader(CSRF_HEADER, "1");
  request.upload.onprogress = ({ loaded }) => {
    advance(loaded - sent);
    sent = loaded;
  };
  signal.addEventListener("abort", abort);
  request.send(file);
  return new Promise((resolve) => (request.onloadend = () => resolve(request))).finally(() =>
    signal.removeEventListener("abort", abort),
  );
}

/**
 * @param {string} dir
 * @param {Item[]} items
 * @param {boolean} [replace]
 */
async function upload(dir, items, replace = false) {
  const stop = new AbortController();
  const total = items.reduce((sum, { file }) => sum + (file?.size ?? 0), 0);
  const queue = items.values();
  const progress = bar(0, total, "Upload");
  const label = h("span.grow", {}, "Uploading");
  const box = card(
    "",
    h(
      "div.row",
      {},
      label,
      button("Cancel", () => stop.abort()),
    ),
    progress,
  );
  const /** @type {Item[]} */ existing = [];
  const /** @type {string[]} */ failures = [];
  let done = 0;

  const advance = (/** @type {number} */ bytes) =>
    (label.textContent = `Uploading: ${size((progress.value += bytes))} of ${size(total)}`);
  const send = async (/** @type {Item} */ item) => {
    const path = join(dir, encodePath(item.name));
    if (!item.file) return post("mkdir", { path, parents: true });
    // Asking first saves sending a large file twice.
    if (!replace && (await fetch(contentUrl({ path }), { method: "HEAD" })).ok) return existing.push(item);
    const { status, responseText } = await put(
      contentUrl({ path, replace }),
      item.file,
      stop.signal,
      advance,
    );
    if (status !== 200) throw new Error(responseText || "The upload was interrupted.");
    return done++;
  };
  const work = async () => {
    for (const item of queue)
      if (!stop.signal.aborted)
        await send(item).catch((error) => failures.push(`${item.name}: ${error.message}`));
  };

  const warn = (/** @type {Event} */ event) => event.preventDefault();
  document.getElementById("notices")?.append(box);
  addEventListener("beforeunload", warn);
  await Promise.all(Array.from({ length: PARALLEL }, work));
  removeEventListener("beforeunload", warn);
  box.remove();

  if (done) notify(`Uploaded ${done} ${done === 1 ? "file" : "files"}.`);
  if (failures.length) notify(new Error(`${failures.length} not uploaded. ${failures[0]}`));
  reload();

  const more = existing.length > 1 ? ` and ${existing.length - 1} more` : "";
  if (existing.length && (await dialog("Replace existing files?", existing[0].name + more, "Replace")))
    await upload(dir, existing, true);
}

/**
 * @param {string} dir
 * @param {boolean} ofFolder
 */
export function uploadButton(dir, ofFolder) {
  const input = h("input", { type: "file", hidden: true, multiple: true, webkitdirectory: ofFolder });
  input.onchange = () =>
    upload(
      dir,
      [...input.files].map((file) => ({ name: file.webkitRelativePath || file.name, file })),
    );
  return [
    input,
    button(ofFolder ? "Upload folder" : "Upload files", () => input.click(), ofFolder ? "" : "primary"),
  ];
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
