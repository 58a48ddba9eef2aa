// The table of chunk daemons, with draining and maintenance.

import { get, post } from "../api.js";
import { badge, button, card, dialog, errorBox, field, h, size, table } from "../ui.js";
import { duration, message } from "./text.js";

/** @import { Daemon, StopVerdict } from "../responses.js" */

/** @type {Record<string, string>} */
const TONES = { up: "good", suspect: "warn", dead: "bad" };

/** @param {StopVerdict} verdict */
const verdictBox = ({ obstacles, notes }) =>
  h(
    `div.banner.${obstacles.length ? "bad" : "good"}`,
    {},
    obstacles.length ? "Do not stop it now." : "It can be stopped now.",
    [...obstacles, ...notes].map((line) => h("p", {}, message(line))),
  );

/** @param {Daemon} daemon */
function beginMaintenance({ id, host }) {
  const verdict = h("div", { role: "status" }, h("div.banner", {}, "Checking whether it can be stopped…"));
  get("check-stop", { id })
    .then(verdictBox, (error) => errorBox(`Cannot tell whether it can be stopped. ${error.message}`))
    .then((box) => verdict.replaceChildren(box));

  const content = [
    h("p", {}, "While the daemon is away, its chunks are not copied elsewhere. This does not stop it."),
    verdict,
    field("Duration, such as 30m or 2h", "duration", {
      value: "30m",
      required: true,
      pattern: ".*[a-zA-Z] *",
    }),
  ];
  return dialog(`Maintenance of ${host}`, content, "Begin", async (fields) => {
    await post("begin-maintenance", { id, ...fields });
  });
}

/** @param {Daemon} daemon */
function drain({ id, host }) {
  const content = [
    h("p", {}, "Its replicas move to the other chunk daemons, and it gets no new ones."),
    field("Force it, even if that lowers the write quorum", "force", { type: "checkbox" }),
  ];
  return dialog(`Drain ${host}?`, content, "Drain", (fields) => post("drain", { id, ...fields }));
}

/** @param {Daemon} daemon */
function actions(daemon) {
  const { id, draining, maintenance } = daemon;
  if (draining) return button("Undrain", () => post("undrain", { id }));

  return [
    maintenance
      ? button("End maintenance", () => post("end-maintenance", { id }))
      : button("Maintenance", () => beginMaintenance(daemon)),
    button("Drain", () => drain(daemon)),
  ];
}

/** @param {Daemon} daemon */
const states = ({ state, draining, drained, maintenance }) =>
  h(
    "span.row",
    {},
    badge(TONES[state], state),
    draining && badge("", drained ? "drained" : "draining"),
    maintenance && badge("", `maintenance, ${duration(maintenance)}`),
  );

/** @param {Daemon[]} all */
export function daemons(all) {
  const byHost = [...all].sort((a, b) => a.host.localeCompare(b.host, [], { numeric: true }));
  const rows = byHost.map((daemon) => [
    h("span", { title: daemon.id }, daemon.host),
    daemon.address,
    states(daemon),
    daemon.chunks.toLocaleString(),
    size(daemon.used),
    size(daemon.free),
    actions(daemon),
  ]);

  return card(
    "Chunk daemons",
    table(
      [
        "Host",
        "Address",
        "State",
        ["Chunks", "right"],
        ["Used", "right"],
        ["Free", "right"],
        ["Actions", "right"],
      ],
      rows,
      "None has joined yet.",
    ),
  );
}
