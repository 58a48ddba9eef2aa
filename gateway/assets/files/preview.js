// Previews. The browser decodes images and media, and shows a PDF in its own viewer.

import { contentUrl, query, request } from "../api.js";
import { button, errorBox, h, iconButton, notify, size } from "../ui.js";

/** @import { Entry } from "../responses.js" */

const TEXT_BYTES = 256 << 10;
const KINDS = {
  image: /\.(png|jpe?g|gif|webp|avif|bmp|ico|svg)$/i,
  audio: /\.(mp3|m4a|aac|flac|og[ag]|opus|wav)$/i,
  video: /\.(mp4|m4v|mov|webm|mkv|ogv)$/i,
  pdf: /\.pdf$/i,
};

/**
 * Also the name of its icon.
 * @param {Entry} entry
 */
export const kindOf = ({ dir, name }) =>
  dir ? "files" : (Object.entries(KINDS).find(([, pattern]) => pattern.test(name))?.[0] ?? "file");

const unsupported = () => h("p.empty", {}, "This browser has no preview for this file.");

/**
 * Windows programs save text as UTF-16, with a byte order mark.
 * @param {Uint8Array} bytes
 */
function decode(bytes) {
  const encoding = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.slice(0, 2).join()];
  return new TextDecoder(encoding).decode(bytes);
}

/** @param {Entry} entry */
async function render(entry) {
  const { name, path } = entry;
  const kind = kindOf(entry);
  const src = contentUrl({ path });

  // A media element would not say why it has failed.
  const response = await request(src, {
    headers: { Range: `bytes=0-${kind === "file" ? TEXT_BYTES - 1 : 0}` },
  });
  const text = decode(new Uint8Array(await response.arrayBuffer()));

  const onerror = (/** @type {any} */ event) => event.target.replaceWith(unsupported());
  switch (kind) {
    case "image":
      return [h("img", { src, alt: name, onerror })];
    case "audio":
    case "video":
      return [h(kind, { src, controls: true, preload: "metadata", "aria-label": name, onerror })];
    case "pdf":
      return [
        navigator.pdfViewerEnabled
          ? h("iframe", { src: `/api/pdf?${query({ path })}`, title: name })
          : unsupported(),
      ];
  }

  if (text.includes("\0")) return [unsupported()];
  const limit = entry.size > TEXT_BYTES ? `The first ${size(TEXT_BYTES)} are shown.` : "";
  return [h("pre", { tabindex: 0 }, text), h("small", {}, limit)];
}

/**
 * Shows a file. The buttons and the arrow keys lead to its neighbours.
 * @param {Entry} first
 * @param {{entries: Entry[], load?: () => Promise<unknown>}} list
 */
export function preview(first, list) {
  const title = h("h2");
  const stage = h("div.stack.stage");
  const download = h("a.grow", { download: "" });
  let shown = first;

  /** @param {Entry} entry */
  async function show(entry) {
    shown = entry;
    node.ariaLabel = entry.name;
    title.textContent = entry.name;
    download.href = contentUrl({ path: entry.path });
    download.textContent = `Download (${size(entry.size)})`;
    stage.replaceChildren(h("p.empty", {}, "Loading…"));

    const content = await render(entry).catch((error) => [errorBox(error)]);
    if (shown === entry) stage.replaceChildren(...content);
  }

  /** @param {number} distance */
  async function step(distance) {
    if (distance > 0 && shown.path === list.entries.at(-1)?.path) await list.load?.();
    const files = list.entries.filter((entry) => !entry.dir);
    const neighbour = files[files.findIndex((entry) => entry.path === shown.path) + distance];
    if (neighbour) await show(neighbour);
  }

  // A click need not wait for the file before it.
  const previous = button("Previous", () => void step(-1).catch(notify));
  const next = button("Next", () => void step(1).catch(notify));
  const onkeydown = (/** @type {KeyboardEvent} */ { key, target }) => {
    if (!stage.contains(target)) ({ ArrowLeft: previous, ArrowRight: next })[key]?.click();
  };
  const /** @type {HTMLDialogElement} */ node = h(
      "dialog.preview",
      { onkeydown, onclose: () => node.remove() },
      h(
        "div.stack",
        {},
        h(
          "div.row",
          {},
          title,
          iconButton("close", "Close", () => node.close()),
        ),
        stage,
        h("div.row", {}, download, previous, next),
      ),
    );

  document.body.append(node);
  node.showModal();
  return show(first);
}
