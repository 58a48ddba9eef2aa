// The page Audit.

import { get, query } from "../api.js";
import { badge, card, field, form, h, link, reload, table, time } from "../ui.js";
import { live, livePage } from "./live.js";

/** @import { Values } from "../api.js" */
/** @import { Audit, AuditRecord } from "../responses.js" */
/** @import { Route } from "../ui.js" */

const PAGE = 50;

/** @param {AuditRecord} record */
const row = (record) => [
  h("span", { title: `Record ${record.number}` }, time(record.time)),
  h("span", { title: record.address }, record.identity || record.address),
  record.uid !== null && h("span", { title: `uid ${record.uid}` }, record.user ?? record.uid),
  h(
    "span",
    {},
    record.op,
    record.repeats > 0 && ` × ${record.repeats + 1}`,
    " ",
    record.error && badge("bad", record.error),
  ),
  h(
    "span",
    {},
    h("bdi", {}, record.path),
    record.new_path && [" → ", h("bdi", {}, record.new_path)],
    " ",
    h("span.faint", {}, record.detail),
  ),
];

/**
 * @param {Audit} page
 * @param {Values} filters
 * @param {HTMLFormElement} search
 */
function results({ records, total, offset, older, newer, recording }, filters, search) {
  const turn = (/** @type {string} */ label, /** @type {string | null} */ cursor) =>
    cursor && h("a.button", { href: link("audit", "/", { ...filters, cursor }) }, label);
  const title = records.length
    ? `${offset + 1} to ${offset + records.length} of ${total.toLocaleString()}`
    : "Events";
  const download = h("a.button", { href: `/api/audit.csv?${query(filters)}`, download: "" }, "Export CSV");
  download.onclick = () => {
    const typed = /** @type {Values} */ (Object.fromEntries(new FormData(search)));
    download.href = `/api/audit.csv?${query(typed)}`;
    return search.reportValidity();
  };

  return [
    !recording && h("div.banner.warn", {}, "Nothing new is recorded: see audit.enabled in master.toml."),
    card(
      "",
      h("div.row", {}, h("h2", {}, title), turn("Newer", newer), turn("Older", older), download),
      table(
        [["Time", "faint"], "Identity", "User", "Operation", ["Subject", "wide"]],
        records.map(row),
        "No event matches.",
      ),
    ),
  ];
}

/** @param {Route} route */
export async function audit({ options, signal }) {
  const { below = "", identity = "", op = "", since = "1h", raw, cursor } = options;
  const filters = { below, identity, op, since, raw };

  const search = form(
    "row",
    (fields) =>
      location.hash === link("audit", "/", fields) ? reload() : location.assign(link("audit", "/", fields)),
    field("Path", "below", {
      value: below,
      placeholder: "/",
      pattern: "/.*",
      title: "A path that begins with /",
    }),
    field("Identity", "identity", { value: identity, size: 14 }),
    field("Operation", "op", { value: op, size: 12, placeholder: "as in unlink" }),
    field("Within", "since", { value: since, size: 6, placeholder: "any time" }),
    h("button.primary", {}, "Search"),
    field("Each step of uploads", "raw", { type: "checkbox", checked: Boolean(raw) }),
  );

  const load = async () => results(await get("audit", { ...filters, cursor, limit: PAGE }), filters, search);
  return livePage("Audit", signal, card("", search), live("the audit log", signal, load, null));
}
