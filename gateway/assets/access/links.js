// The dialog that creates a share link, and the page Links.

import { get, post } from "../api.js";
import { badge, button, card, dialog, field, h, link, table, time } from "../ui.js";
import { copyButton, copyField } from "./secrets.js";

/** @import { ListedLink } from "../responses.js" */
/** @import { Route } from "../ui.js" */

const LIFETIMES = { "1h": "1 hour", "1d": "1 day", "7d": "7 days", "30d": "30 days" };
const PROBLEMS = { missing: "file moved or deleted", replaced: "file replaced", denied: "no permission" };
const RULE = "A link stops working if its file is moved, renamed, deleted or replaced.";

/** @param {{name: string, path: string}} entry */
export function share({ name, path }) {
  const lifetimes = Object.entries(LIFETIMES).map(([value, text]) =>
    h("option", { value, selected: value === "1d" }, text),
  );
  const inputs = [
    h("label", {}, h("span", {}, "Expires after"), h("select", { name: "expires" }, lifetimes)),
    field("Password (optional)", "password", { type: "password", autocomplete: "new-password" }),
    h("small", {}, RULE),
  ];

  return dialog(`Share ${name}`, inputs, "Create link", async (fields) => {
    const { url, expires, shortened } = await post("share", { ...fields, path });
    const needs = fields.password ? "this link and its password" : "this link";
    dialog(`${name} is shared`, [
      copyField("Link", location.origin + url),
      h(
        "p",
        {},
        `Anyone with ${needs} can download the file until ${time(expires)}. `,
        shortened && "Your identity expires then, and no link outlasts it. ",
        "You can withdraw it on the page Links.",
      ),
    ]);
  });
}

/** @param {ListedLink} shared */
const withdraw = ({ id, name }) =>
  dialog(
    `Withdraw the link to ${name}?`,
    "It stops working at once, and for good. The file stays.",
    "Withdraw",
    () => post("withdraw-link", { id }),
  );

/** @param {Route} route */
export async function links({ user, options }) {
  const all = user.admin && "all" in options;
  const { links: found, next } = await get("links", { all, after: options.after });

  const rows = found.map((shared) => [
    h("span", {}, h("span", {}, shared.name), " ", shared.problem && badge("warn", PROBLEMS[shared.problem])),
    ...(all ? [shared.owner] : []),
    shared.has_password ? badge("good", "password") : badge("", "anyone with the link"),
    time(shared.expires),
    [
      shared.url && copyButton(`the link to ${shared.name}`, location.origin + shared.url, "Copy link"),
      button("Withdraw", () => withdraw(shared)),
    ],
  ]);
  const empty = options.after ? "There are no further links." : "There are no links. Share a file in Files.";

  /**
   * @param {string} label
   * @param {import("../api.js").Values} values
   */
  const to = (label, values) => h("a.button", { href: link("links", "/", values) }, label);
  return h(
    "div.stack",
    {},
    h(
      "div.row",
      {},
      h("h1", {}, "Links"),
      user.admin && to(all ? "Show only mine" : "Show everyone's", { all: !all }),
    ),
    card(
      "",
      table(
        [
          ["File", "wide"],
          ...(all ? ["Shared by"] : []),
          "Access",
          ["Expires", "faint"],
          ["Actions", "right"],
        ],
        rows,
        empty,
      ),
    ),
    h(
      "div.row",
      {},
      h("small.grow", {}, RULE),
      options.after && to("First page", { all }),
      next && to("Next", { all, after: next }),
    ),
  );
}
