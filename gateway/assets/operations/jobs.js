// The page Jobs: the leader's background work.

import { get } from "../api.js";
import { badge, card, h, size, table, time } from "../ui.js";
import { live, livePage } from "./live.js";
import { manualLink } from "./manual.js";
import { duration, message } from "./text.js";

/** @import { JobFigure, Jobs } from "../responses.js" */
/** @import { Route } from "../ui.js" */

/** @param {JobFigure} figure */
function figure({ name, value }) {
  const label = name.replace(/_bytes$/, "").replaceAll("_", " ");
  const amount = name.endsWith("_bytes") ? size(value) : value.toLocaleString();
  return h("span", {}, h("span.faint", {}, label), " ", h(value ? "strong" : "span.faint", {}, amount));
}

/** @param {Jobs} list */
function view({ leader, leading, jobs }) {
  const errors = jobs.flatMap(({ name, errors, last_error: last }) =>
    last
      ? [
          [
            name,
            badge("warn", errors.toLocaleString()),
            time(last.time),
            h("span", {}, message(last.message)),
          ],
        ]
      : [],
  );
  const progress = jobs.map(({ name, progress }) => [name, h("div.figures", {}, progress.map(figure))]);

  return [
    h(
      "p.faint",
      {},
      `Since ${leader} became the leader, ${duration(leading)} ago. `,
      manualLink("What each job does", "monitor#the-jobs"),
    ),
    card(
      "Errors",
      table(["Job", "Count", "Latest", ["Cause", "wide"]], errors, "No job has had an error."),
      errors.length > 0 &&
        h(
          "p.faint",
          {},
          "A job retries, and a success does not clear its error. ",
          manualLink("Remedy", "monitor#background-jobs"),
        ),
    ),
    card("Progress", table(["Job", "Figures"], progress, "")),
  ];
}

/** @param {Route} route */
export async function jobs({ signal }) {
  const list = live("the jobs", signal, () => get("jobs").then(view));
  return livePage("Jobs", signal, list);
}
