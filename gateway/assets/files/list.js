// Entries as a table or a gallery, and which of them are selected.

import { contentUrl, decodePath, parent } from "../api.js";
import { Ticks } from "../selection.js";
import { button, card, h, icon, iconButton, link, size, tableAround, tableRow, time } from "../ui.js";
import { actionButton, actionsFor, showMenu } from "./actions.js";
import { kindOf, preview } from "./preview.js";

/** @import { Entry } from "../responses.js" */
/** @import { Columns, Route } from "../ui.js" */
/** @import { Rights } from "./actions.js" */

const IN_EACH_ROW = ["Share", "Download", "Delete"];
/** The browser scales the images themselves. */
const THUMBNAIL_BYTES_MAX = 32 << 20;

export class EntryList {
  /** @type {Entry[]} */
  entries = [];
  /** @type {(() => Promise<boolean>) | undefined} Appends the next page. */
  load;
  #ticks = new Ticks(
    (/** @type {Entry[]} */ selected) => actionsFor(selected, this.rights).map(actionButton),
    () => (this.load ? ". The folder has more." : ""),
  );
  toolbar = this.#ticks.toolbar;

  /**
   * @param {Route} route
   * @param {Rights} rights
   */
  constructor(route, rights) {
    this.route = route;
    this.rights = rights;
    this.isGallery = route.options.view === "gallery";

    /** @type {Columns} */
    this.columns = [
      [this.#ticks.all, "check"],
      [this.#sorter("Name"), "wide"],
      [this.#sorter("Size"), "right"],
      [this.#sorter("Modified"), "optional.faint"],
      [h("span.unseen", {}, "Actions"), "right"],
    ];
    this.body = h(this.isGallery ? "ul.gallery" : "tbody");
    this.node = this.isGallery ? this.body : card("", tableAround(this.columns, this.body, "entries"));
  }

  /** @param {Entry[]} entries */
  append(entries) {
    for (const entry of entries) {
      const box = this.#ticks.add(entry, entry.name, entry.path);
      this.entries.push(entry);
      this.body.append(this.isGallery ? this.#tile(entry, box) : this.#row(entry, box));
    }
  }

  /** @param {string} label */
  #sorter(label) {
    const { sort = "name", descending, search } = this.route.options;
    if (search) return label;

    const key = label.toLowerCase();
    const href = link("files", this.route.path, { sort: key, descending: key === sort && !descending });
    return h("a", { href }, label, key === sort && (descending ? " ↓" : " ↑"));
  }

  /**
   * @param {Entry} entry
   * @param {Node} picture
   */
  #opener(entry, picture) {
    const href = link("files", entry.path, { view: this.route.options.view });
    return entry.dir
      ? h("a.name", { href }, picture, entry.name)
      : button([picture, entry.name], () => preview(entry, this), "name");
  }

  /**
   * @param {Entry} entry
   * @param {Node} box
   */
  #row(entry, box) {
    const actions = actionsFor([entry], this.rights);
    const frequent = IN_EACH_ROW.flatMap((label) => actions.filter((action) => action.label === label));
    const /** @type {HTMLElement} */ more = iconButton("more", "More", () => showMenu(more, actions));

    const folder = parent(entry.path);
    const place =
      this.route.options.search && h("a.place", { href: link("files", folder) }, decodePath(folder));
    return tableRow(this.columns, [
      box,
      [this.#opener(entry, icon(kindOf(entry))), place],
      !entry.dir && size(entry.size),
      time(entry.modified),
      [
        h(
          "span.optional",
          {},
          frequent.map((action) => iconButton(action.icon, action.label, action.run)),
        ),
        more,
      ],
    ]);
  }

  /**
   * @param {Entry} entry
   * @param {Node} box
   */
  #tile(entry, box) {
    const symbol = icon(kindOf(entry));
    const hasThumbnail = kindOf(entry) === "image" && entry.size <= THUMBNAIL_BYTES_MAX;
    const onerror = (/** @type {any} */ event) => event.target.replaceWith(symbol);
    const picture = hasThumbnail
      ? h("img", { loading: "lazy", src: contentUrl({ path: entry.path }), alt: "", onerror })
      : symbol;
    return h("li.card", {}, box, this.#opener(entry, picture));
  }
}
