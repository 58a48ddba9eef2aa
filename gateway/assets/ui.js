// Building blocks of the pages. Text enters the document only through `h`, as text nodes.

import { decodePath, query, statusOf } from "./api.js";

/** @import { Session } from "./responses.js" */
/** @typedef {Record<string, string>} Fields */
/** @typedef {{page: string, path: string, options: Fields, user: Session, signal: AbortSignal}} Route */

const SVG = ["svg", "path", "g", "polyline", "polygon"];
const NOTICE_MS = 5000;
const UNDO_MS = 30_000;
/** The status with which the gateway refuses to destroy data without `force`. */
const NEEDS_FORCE = 428;
/** @type {Fields} */
const ICONS = {
  files: "M3 19V5h6l2 3h10v11z",
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  space: "M12 3a9 9 0 1 0 9 9h-9zM16 4a9 9 0 0 1 4 4h-4z",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13",
  cluster: "M3 12h4l3-7 4 14 3-7h4",
  audit: "M5 6h14M5 12h14M5 18h9",
  identities: "M12 4a4 4 0 1 0 .01 0M4 21c1-8 15-8 16 0",
  storage: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  download: "M12 4v11M7 11l5 5 5-5M5 20h14",
  share: "M10 5H5v14h14v-5M14 4h6v6M20 4l-9 9",
  rename: "M4 20l1-5L16 4l4 4L9 19z",
  move: "M4 12h15M14 6l6 6-6 6",
  history: "M12 3a9 9 0 1 0 .01 0M12 8v5l3 2",
  theme: "M20 14A8.5 8.5 0 1 1 10 4a7 7 0 0 0 10 10",
  leave: "M10 4H5v16h5M10 12h10M16 8l4 4-4 4",
  close: "M6 6l12 12M18 6L6 18",
  capacity: "M5 20v-8M12 20V4M19 20V9",
  jobs: "M4 7l2 2 3-4M13 7h7M4 17l2 2 3-4M13 17h7",
  protection: "M12 3l8 3c0 8-3 13-8 15-5-2-8-7-8-15z",
  links: "M9 15l6-6M11 6l1-1a5 5 0 0 1 7 7l-1 1M13 18l-1 1a5 5 0 0 1-7-7l1-1",
  connect: "M9 3v5M15 3v5M6 8h12v3a6 6 0 0 1-12 0zM12 17v4",
  copy: "M9 9h11v11H9zM15 5V4H4v11h1",
  details: "M12 3a9 9 0 1 0 .01 0M12 11v5M12 8h.01",
  more: "M5 11a1 1 0 1 0 .01 0M12 11a1 1 0 1 0 .01 0M19 11a1 1 0 1 0 .01 0",
  image: "M4 5h16v14H4zM4 16l5-5 5 5 2-2 4 4M15 9h.01",
  audio: "M9 17V6l10-2v11M9 17a2 2 0 1 0 0 .01M19 15a2 2 0 1 0 0 .01",
  video: "M4 5h16v14H4zM10 9l5 3-5 3z",
  pdf: "M6 3h8l5 5v13H6zM9 12h7M9 16h7",
};

/**
 * An element, as in `h("a.button", {href}, "text")`.
 * @param {string} selector
 * @param {Record<string, any>} [attributes]
 * @param {...any} children
 * @returns {any}
 */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  node.classList.add(...classes.filter(Boolean));
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (value !== false && value !== undefined) node.setAttribute(name, value);
  }
  node.append(...children.flat(3).filter((child) => child || child === 0));
  return node;
}

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(6, Math.floor(Math.log2(bytes || 1) / 10));
  const value = bytes / 1024 ** power;
  return power > 0 ? `${value.toFixed(value < 100 ? 1 : 0)} ${"KMGTPE"[power - 1]}iB` : `${bytes} B`;
}

/** @param {number | null} ms */
export const time = (ms) =>
  new Date(ms ?? 0).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });

/**
 * @param {string} page
 * @param {string} path
 * @param {import("./api.js").Values} [options]
 */
export const link = (page, path, options = {}) => `#${page}${path}?${query(options)}`.replace(/\?$/, "");
export const reload = () => dispatchEvent(new Event("reload"));

/** @param {string} name */
export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));

/**
 * @param {string} tone
 * @param {string} text
 */
export const badge = (tone, text) => h(`span.badge.${tone}`, {}, text);

/**
 * @param {number} value
 * @param {number} max
 * @param {string} label
 */
export const bar = (value, max, label) => h("progress", { value, max: max || 1, "aria-label": label });

/**
 * @param {string} title
 * @param {...unknown} content
 */
export const card = (title, ...content) => h("section.card", {}, title && h("h2", {}, title), content);

/**
 * @param {string} label
 * @param {string | number} value
 * @param {...unknown} more
 */
export const tile = (label, value, ...more) =>
  card("", h("small", {}, label), h("strong", {}, value), h("small", {}, more));

/** @param {unknown} error */
export const errorBox = (error) =>
  h("div.banner.bad", { role: "alert" }, error instanceof Error ? error.message : error);

/**
 * Shows a text for a moment, or an error until it is dismissed.
 * @param {unknown} message
 * @param {() => unknown} [undo]
 */
export function notify(message, undo) {
  const isError = message instanceof Error;
  const notice = h(
    `div.banner.row.${isError ? "bad" : "good"}`,
    {},
    h("span.grow", {}, isError ? message.message : message),
  );
  if (undo)
    notice.append(
      button("Undo", () => {
        notice.remove();
        return undo();
      }),
    );
  notice.append(iconButton("close", "Dismiss", () => notice.remove()));
  document.getElementById("notices")?.append(notice);
  if (!isError) setTimeout(() => notice.remove(), undo ? UNDO_MS : NOTICE_MS);
}

/**
 * A click handler that shows the action's error, and ignores clicks while the action runs.
 * @param {() => unknown} action
 */
function reporting(action) {
  let isRunning = false;
  return async () => {
    if (isRunning) return;
    isRunning = true;
    await Promise.resolve().then(action).catch(notify);
    isRunning = false;
  };
}

/** The second half of a double click must not reach a button or a link that has moved under the pointer. */
export function guardDoubleClicks() {
  let /** @type {Element | null} */ first = null;
  const guard = (/** @type {MouseEvent} */ event) => {
    const control = /** @type {Element} */ (event.target).closest("button, a");
    if (event.detail < 2) first = control;
    if (!control || control === first) return;
    event.preventDefault();
    event.stopPropagation();
  };
  addEventListener("click", guard, { capture: true });
}

/**
 * @param {unknown} label
 * @param {() => unknown} action
 * @param {string} [style]
 */
export const button = (label, action, style = "") =>
  h(`button.${style}`, { type: "button", onclick: reporting(action) }, label);

/**
 * @param {string} name
 * @param {string} title
 * @param {() => unknown} action
 */
export const iconButton = (name, title, action) =>
  h("button.quiet", { type: "button", title, "aria-label": title, onclick: reporting(action) }, icon(name));

/** @typedef {([unknown, string] | string)[]} Columns Each is a heading, or a heading and its cells' classes. */

/** @param {Columns} columns */
const withStyles = (columns) => columns.map((column) => (Array.isArray(column) ? column : [column, ""]));

/**
 * A narrow screen shows each cell with its heading.
 * @param {Columns} columns
 * @param {unknown[]} cells
 */
export const tableRow = (columns, cells) =>
  h(
    "tr",
    {},
    withStyles(columns).map(([heading, style], at) => {
      const isLabelled = at > 0 && typeof heading === "string" && !["", "Actions"].includes(heading);
      return h(`td.${style}`, { "data-label": isLabelled && heading }, cells[at]);
    }),
  );

/**
 * @param {Columns} columns
 * @param {HTMLElement} body
 * @param {string} [style]
 */
export function tableAround(columns, body, style = "stacking") {
  const headings = withStyles(columns).map(([heading, style]) => h(`th.${style}`, { scope: "col" }, heading));
  return h("div.scroll", {}, h(`table.${style}`, {}, h("thead", {}, h("tr", {}, headings)), body));
}

/**
 * @param {Columns} columns
 * @param {unknown[][]} rows
 * @param {string} empty
 */
export function table(columns, rows, empty) {
  const body = h(
    "tbody",
    {},
    rows.map((cells) => tableRow(columns, cells)),
  );
  return rows.length ? tableAround(columns, body) : h("p.empty", {}, empty);
}

/**
 * The end of a list, which loads more when it comes near the screen.
 * @param {() => Promise<boolean>} load returns whether there is still more
 */
export function continuation(load) {
  const node = h("div.empty", {}, "Loading…");
  const observer = new IntersectionObserver((seen) => seen.at(-1)?.isIntersecting && proceed(), {
    rootMargin: "100% 0px",
  });

  async function proceed() {
    observer.disconnect();
    node.replaceChildren("Loading…");
    try {
      if (await load()) observer.observe(node);
      else node.remove();
    } catch (error) {
      node.replaceChildren(errorBox(error), h("p", {}, button("Try again", proceed)));
    }
  }

  observer.observe(node);
  return node;
}

/**
 * @param {number} number
 * @param {string} noun
 */
export const count = (number, noun) => `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;

export const closeDialogs = () => document.querySelectorAll("dialog").forEach((open) => open.close());

/**
 * The page's heading, with a link for each folder of its path.
 * @param {string} title
 * @param {Route} route
 * @param {(levels: number) => import("./api.js").Values} [optionsAbove] of the link that leads so far up
 */
export function heading(title, { page, path }, optionsAbove = () => ({})) {
  const names = path.split("/").filter(Boolean);
  const parts = [title, ...names.map(decodePath)];
  const above = parts
    .slice(0, -1)
    .map((name, at) => [
      h("a", { href: link(page, `/${names.slice(0, at).join("/")}`, optionsAbove(names.length - at)) }, name),
      h("span.faint", {}, " / "),
    ]);
  return h("h1", {}, above, parts.at(-1));
}

/**
 * @param {string} label
 * @param {string} name
 * @param {Record<string, any>} [attributes]
 */
export const field = (label, name, attributes = {}) =>
  h(
    `label.${attributes.type ?? ""}`,
    {},
    h("span", {}, label),
    h("input", { name, spellcheck: "false", autocomplete: "off", ...attributes }),
  );

/**
 * @param {string} label
 * @param {string} value
 */
export const copyable = (label, value) =>
  field(label, "", { value, readonly: true, onfocus: (/** @type {any} */ event) => event.target.select() });

/**
 * A form that shows the error of its submission.
 * @param {string} style
 * @param {(fields: Fields) => unknown} submit
 * @param {...unknown} content
 */
export function form(style, submit, ...content) {
  const node = h(`form.${style}`, {}, content);
  node.addEventListener("submit", async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (node.ariaBusy) return;
    node.ariaBusy = "true";
    node.querySelector("[role=alert]")?.remove();
    try {
      await submit(/** @type {Fields} */ (Object.fromEntries(new FormData(node))));
    } catch (error) {
      node.append(errorBox(error));
    }
    node.ariaBusy = null;
  });
  return node;
}

/**
 * Sets the option `search` of the page's address.
 * @param {Route} route
 * @param {string} label
 */
export const searchForm = ({ page, path, options }, label) =>
  form(
    "row.grow.search",
    (fields) => location.assign(link(page, path, { ...options, search: fields.search.trim() || false })),
    h("input.grow", {
      type: "search",
      name: "search",
      value: options.search,
      placeholder: label,
      "aria-label": label,
    }),
    h("button", {}, "Search"),
  );

/**
 * A modal dialog. Resolves when it closes, to whether its action was taken. The gateway does not stop an
 * action that it has begun, so Cancel is off meanwhile. The action waits for content that is a promise.
 * @param {string} title
 * @param {unknown} content
 * @param {string} [label]
 * @param {(fields: Fields) => unknown} [action]
 * @returns {Promise<boolean>}
 */
export function dialog(title, content, label, action) {
  const node = h("dialog", { "aria-label": title });
  const cancel = button(label ? "Cancel" : "Close", () => node.close());
  const confirm = label && h("button.primary", {}, label);
  const setRunning = (/** @type {boolean} */ isRunning) => {
    cancel.disabled = isRunning;
    node.setAttribute("closedby", isRunning ? "none" : "closerequest");
  };

  const submit = async (/** @type {Fields} */ fields) => {
    setRunning(true);
    try {
      await action?.(fields);
      node.close("done");
    } catch (error) {
      if (node.open) throw error;
      notify(error);
    } finally {
      setRunning(false);
      // An action that fails may have done a part.
      if (action) reload();
    }
  };
  node.addEventListener("cancel", (/** @type {Event} */ event) => cancel.disabled && event.preventDefault());

  let shown = content;
  if (content instanceof Promise) {
    const place = h("div.stack", { "aria-live": "polite" }, "Checking…");
    shown = place;
    confirm.disabled = true;
    content.catch(errorBox).then((found) => {
      place.replaceChildren(...[found].flat());
      confirm.disabled = false;
    });
  }

  node.append(form("stack", submit, h("h2", {}, title), shown, h("div.row.end", {}, cancel, confirm)));
  // Over another page, its question would seem to be about that one.
  const leave = () => {
    if (node.open && cancel.disabled) notify(`Still in progress: ${title.replace(/\?$/, "")}.`);
    node.close();
  };
  if (action) addEventListener("hashchange", leave, { once: true });
  document.body.append(node);
  node.showModal();
  return new Promise((resolve) =>
    node.addEventListener("close", () => resolve(node.returnValue === "done")),
  ).finally(() => node.remove());
}

/**
 * Makes a call. If the gateway refuses because it would destroy data, asks, and repeats it with `force`.
 * @param {string} label
 * @param {(force: boolean) => Promise<unknown>} call
 */
export async function askingBeforeLoss(label, call) {
  try {
    await call(false);
  } catch (error) {
    if (statusOf(error) !== NEEDS_FORCE) throw error;
    const warning = h("div.banner.warn", {}, /** @type {Error} */ (error).message);
    await dialog(`${label} anyway?`, warning, `${label} anyway`, () => call(true));
  }
}
