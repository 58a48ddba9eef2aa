// The pages Files and Space.

import { contentUrl, decodePath, encodePath, get, join, parent, post, request } from "./api.js";
import { showHistory } from "./history.js";
import {
  bar,
  button,
  card,
  copyable,
  dialog,
  field,
  h,
  heading,
  icon,
  iconButton,
  link,
  pager,
  size,
  table,
  tile,
  time,
} from "./ui.js";
import { acceptDrops, uploadButton } from "./upload.js";

/** @import { Entry } from "./responses.js" */
/** @import { Route } from "./ui.js" */

const PREVIEW_BYTES = 256 << 10;
const NAME = { required: true, pattern: "[^\\/]+", title: "A name without a slash" };

/** @param {Entry} entry */
async function preview({ name, path, size: bytes }) {
  const url = contentUrl({ path });
  const download = h("a", { href: url, download: "" }, `Download (${size(bytes)})`);
  if (/\.(png|jpe?g|gif|webp|avif|bmp|svg)$/i.test(name))
    return dialog(name, [h("img", { src: url, alt: name }), download]);

  const text = await (await request(url, { headers: { Range: `bytes=0-${PREVIEW_BYTES - 1}` } })).text();
  const shown = [
    h("pre", { tabindex: 0 }, text),
    bytes > PREVIEW_BYTES && h("small", {}, `The first ${size(PREVIEW_BYTES)} are shown.`),
  ];
  return dialog(name, [
    text.includes("\0") ? h("p.empty", {}, "There is no preview for this kind of file.") : shown,
    download,
  ]);
}

/** @param {Entry} entry */
const share = ({ name, path }) =>
  dialog(
    `Share ${name}`,
    field("Valid for (at most 30d)", "expires", { value: "1d", required: true }),
    "Create link",
    async (fields) => {
      const { url, expires } = await post("share", { path, ...fields });
      dialog("Share link", [
        copyable("Link", location.origin + url),
        `Anyone with this link can download the file at this path until ${time(expires)}.`,
      ]);
    },
  );

/**
 * @param {Entry} entry
 * @param {boolean} writable
 */
function actions(entry, writable) {
  const { name, path, dir } = entry;
  const rename = () =>
    dialog(`Rename ${name}`, field("New name", "name", { ...NAME, value: name }), "Rename", (fields) =>
      post("move", { path, to: join(parent(path), encodePath(fields.name)) }),
    );
  const move = () =>
    dialog(
      `Move ${name}`,
      field("To folder", "folder", { required: true, value: decodePath(parent(path)) }),
      "Move",
      (fields) =>
        post("move", { path, to: join(`/${encodePath(fields.folder)}`, path.split("/").at(-1) ?? "") }),
    );
  const subject = dir ? "The folder and all its contents go" : "The file goes";
  const remove = () =>
    dialog(`Delete ${name}?`, `${subject} to the trash, unless that is turned off here.`, "Delete", () =>
      post("delete", { path }),
    );

  return [
    !dir &&
      h(
        "a.button.quiet",
        { href: contentUrl({ path }), download: "", title: "Download", "aria-label": "Download" },
        icon("download"),
      ),
    !dir && iconButton("share", "Share", () => share(entry)),
    iconButton("history", dir ? "Snapshots" : "Versions", () => showHistory(path)),
    writable && [
      iconButton("rename", "Rename", rename),
      iconButton("move", "Move", move),
      iconButton("trash", "Delete", remove),
    ],
  ];
}

/**
 * @param {string} page
 * @param {Entry} entry
 */
const nameCell = (page, entry) =>
  entry.dir
    ? h("a.name", { href: link(page, entry.path) }, icon("files"), entry.name)
    : button([icon("file"), entry.name], () => preview(entry), "name");

/** @param {Route} route */
export async function files(route) {
  const {
    path,
    options: { sort = "name", descending, offset },
    user,
  } = route;
  const listing = await get("files", { path, sort, descending, offset });

  const sorter = (/** @type {string} */ label, key = label.toLowerCase()) =>
    h(
      "a",
      { href: link("files", path, { sort: key, descending: key === sort && !descending }) },
      label,
      key === sort && (descending ? " ↓" : " ↑"),
    );
  const rows = listing.entries.map((entry) => [
    nameCell("files", entry),
    !entry.dir && size(entry.size),
    time(entry.modified),
    actions(entry, !user.read_only),
  ]);
  const newFolder = () =>
    dialog("New folder", field("Name", "name", NAME), "Create", ({ name }) =>
      post("mkdir", { path: join(path, encodePath(name)) }),
    );

  const page = h(
    "div.stack.drop",
    {},
    h(
      "div.row",
      {},
      heading("Files", route),
      !user.read_only && [
        button("New folder", newFolder),
        uploadButton(path, true),
        uploadButton(path, false),
      ],
    ),
    card(
      "",
      table(
        [
          [sorter("Name"), "wide"],
          [sorter("Size"), "right"],
          [sorter("Modified"), "optional.faint"],
          ["Actions", "right"],
        ],
        rows,
        "This folder is empty.",
      ),
    ),
    pager(route, listing),
    !user.read_only && h("p.faint.optional", {}, "Drop files or folders on this page to upload them."),
  );
  return acceptDrops(page, path);
}

/** @param {Route} route */
export async function space(route) {
  const usage = await get("usage", { path: route.path });
  const { largest } = usage;

  const row = (/** @type {unknown} */ name, /** @type {number} */ bytes) => [
    name,
    bar(bytes, usage.bytes, "Share of the folder"),
    size(bytes),
    `${((100 * bytes) / (usage.bytes || 1)).toFixed(1)} %`,
  ];
  const rest = largest.reduce((left, entry) => left - entry.size, usage.bytes);
  const rows = [
    ...largest.map((entry) => row(nameCell("space", entry), entry.size)),
    ...(rest > 0 ? [row("Everything else", rest)] : []),
  ];

  return h(
    "div.stack",
    {},
    heading("Space", route),
    h(
      "div.tiles",
      {},
      tile("Used", size(usage.bytes)),
      tile("Available", size(usage.free)),
      tile("Files", usage.files.toLocaleString()),
      tile("Folders", usage.directories.toLocaleString()),
    ),
    card(
      "Largest entries",
      table(
        [
          ["Name", "wide"],
          ["", "wide"],
          ["Size", "right"],
          ["Share", "right.optional"],
        ],
        rows,
        "This folder is empty.",
      ),
    ),
  );
}
