// The page Files: a folder, or the results of a search below it.

import { decodePath, get, lastName, post } from "../api.js";
import { showHistory } from "../history.js";
import {
  button,
  card,
  continuation,
  count,
  dialog,
  errorBox,
  h,
  heading,
  link,
  searchForm,
  size,
} from "../ui.js";
import { downloadFolder } from "./actions.js";
import { details } from "./details.js";
import { EntryList } from "./list.js";
import { newFolder } from "./picker.js";
import { NO_EMPTY_FOLDERS, acceptDrops, isUploading, uploadButton } from "./upload.js";

/** @import { Listing, Unfinished } from "../responses.js" */
/** @import { Route } from "../ui.js" */

/** How many new entries the list grows by when it is drawn again. */
const PUSHED_MAX = 2000;

/** How far the user had scrolled, so that the list is as long again after a change. */
let reached = { address: "", entries: 0, total: 0 };

/**
 * @param {Route} route
 * @param {Listing} listing
 */
const rightsIn = ({ user }, { writable, snapshot }) => ({ writable, snapshot, readOnly: user.read_only });

/** @param {Route} route */
const order = ({ path, options: { sort, descending } }) => ({ path, sort, descending });

/**
 * @param {Unfinished} upload
 * @param {boolean} writable
 */
function unfinished({ name, path, size: bytes, own }, writable) {
  if (!own) return h("div.banner", {}, `Another user's upload of ${name} is unfinished, at ${size(bytes)}.`);

  const text = `The upload of ${name} is unfinished, at ${size(bytes)}. Upload the same file to continue.`;
  const discard = () =>
    dialog(`Discard the upload of ${name}?`, "It would have to start again.", "Discard", () =>
      post("discard-upload", { path }),
    );
  return h("div.banner.warn.row", {}, h("span.grow", {}, text), writable && button("Discard", discard));
}

/**
 * @param {Route} route
 * @param {Listing} first
 */
async function folder(route, first) {
  const address = link("files", route.path, route.options);
  // New entries push the ticked ones down.
  const added = Math.min(Math.max(0, first.total - reached.total), PUSHED_MAX);
  const wanted = reached.address === address ? reached.entries + added : 0;
  const list = new EntryList(route, rightsIn(route, first));

  /** @param {Listing} page */
  function append({ entries, next }) {
    // Scrolling and a preview may ask at the same time.
    let /** @type {Promise<boolean> | undefined} */ loading;
    const load = () =>
      (loading ??= get("files", { ...order(route), after: String(next) })
        .then(append)
        .finally(() => (loading = undefined)));

    list.load = next === null ? undefined : load;
    list.append(entries);
    reached = { address, entries: list.entries.length, total: first.total };
    return next !== null;
  }

  append(first);
  while (list.load && list.entries.length < wanted && !route.signal.aborted) await list.load();

  return h(
    "div.stack",
    {},
    !isUploading() && first.uploads.map((upload) => unfinished(upload, first.writable)),
    h("small", {}, count(first.total, "item")),
    first.total ? list.node : card("", h("p.empty", {}, "No files or folders here.")),
    list.load && continuation(async () => list.load?.() ?? false),
    list.toolbar,
  );
}

/**
 * Shows a sample of a large folder until the gateway has sorted it. Its rows cannot be clicked, because
 * others will take their places.
 * @param {Route} route
 * @param {Listing} listing
 */
function sample(route, listing) {
  const list = new EntryList(route, rightsIn(route, listing));
  list.append(listing.entries);
  list.node.inert = true;

  const status = h(
    "small",
    { role: "status" },
    `Sorting ${count(listing.total, "item")}. These are some of them.`,
  );
  const node = h("div.stack", {}, status, list.node);
  get("files", order(route))
    .then((sorted) => folder(route, sorted))
    .catch(errorBox)
    .then((content) => node.replaceWith(content));
  return node;
}

/**
 * @param {Route} route
 * @param {Listing} listing
 */
async function results(route, listing) {
  const { entries, complete, unreadable } = await get("search", {
    path: route.path,
    text: route.options.search,
  });
  // The results lie in many folders, each with its own permissions.
  const writable = !route.user.read_only && !listing.snapshot;
  const list = new EntryList(route, { ...rightsIn(route, listing), writable });
  list.append(entries);

  return [
    !complete &&
      h("div.banner.warn", {}, "The search stopped early. Add a word, or search a smaller folder."),
    h(
      "small",
      {},
      `${count(entries.length, "result")}.`,
      unreadable > 0 && ` You cannot read ${count(unreadable, "folder")}.`,
    ),
    entries.length ? list.node : card("", h("p.empty", {}, "No name was found.")),
    list.toolbar,
  ];
}

/** @param {string} path */
async function showDetails(path) {
  const { modified } = await get("properties", { path });
  return details({ name: decodePath(lastName(path)) || "/", path, dir: true, size: 0, modified });
}

/**
 * @param {Route} route
 * @param {Listing} listing
 */
function tools(route, { snapshot }) {
  const { path, options, user } = route;
  const isGallery = options.view === "gallery";
  const href = link("files", path, { ...options, view: !isGallery && "gallery" });
  return h(
    "div.row",
    {},
    searchForm(route, "Search names below this folder"),
    h("a.button", { href }, isGallery ? "List" : "Gallery"),
    button("Download folder", () => downloadFolder(path)),
    !snapshot && button("Snapshots", () => showHistory(path, !user.read_only)),
    button("Details", () => showDetails(path)),
  );
}

/** @param {Route} route */
export async function files(route) {
  const { path, options } = route;
  const isReload = reached.address === link("files", path, options);
  const listing = await get("files", { ...order(route), quick: !isReload });
  const { writable, snapshot, provisional } = listing;
  const contents = provisional ? sample : folder;

  const page = h(
    "div.stack.drop",
    {},
    h(
      "div.row",
      {},
      heading("Files", route),
      writable && [
        button("New folder", () => newFolder(path)),
        uploadButton(path, true),
        uploadButton(path, false),
      ],
    ),
    !writable &&
      h("div.banner", {}, snapshot ? "A snapshot cannot be changed." : "You can only read this folder."),
    tools(route, listing),
    await (options.search ? results : contents)(route, listing),
    writable &&
      h("p.faint.optional", {}, `Drop files or folders on this page to upload them. ${NO_EMPTY_FOLDERS}`),
  );
  return writable ? acceptDrops(page, path) : page;
}
