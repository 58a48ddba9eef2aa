// The page Protection: backups of the metadata, and mirrors.

import { get, post } from "../api.js";
import { badge, button, card, dialog, h, notify, size, table, time } from "../ui.js";
import { live, livePage } from "./live.js";
import { manualLink } from "./manual.js";
import { duration, message } from "./text.js";

/** @import { Backups, IncomingMirror, Mirrors } from "../responses.js" */
/** @import { Route } from "../ui.js" */

function takeBackup() {
  const effect = "The metadata is copied to the chunk daemons. The oldest automatic backup may make room.";
  return dialog("Back up now?", effect, "Back up", async () => {
    const { id } = await post("take-backup");
    notify(`Backup ${id} is stored.`);
  });
}

/** @param {number} id */
function release(id) {
  const effect = "Data that only this backup keeps is deleted, and a restore from it then lacks those files.";
  return dialog(`Release backup ${id}?`, effect, "Release", () => post("release-backup", { id }));
}

/** @param {Backups} backups */
function backupsView({ every, warning, automatic, holds, tiers }) {
  const stored = automatic.map((backup) => [
    backup.id,
    time(backup.time),
    size(backup.size),
    backup.held ? badge("good", "kept") : badge("warn", "released"),
    backup.daemons.join(", ") || badge("bad", "no live daemon"),
  ]);
  const held = holds.map((hold) => [
    hold.id,
    time(hold.time),
    time(hold.until),
    button("Release", () => release(hold.id)),
  ]);
  const inTiers = tiers.map(({ name, count, newest, error }) => [
    name,
    count,
    newest ? time(newest) : "none",
    error
      ? [
          badge("bad", "failing"),
          ` ${error} `,
          manualLink("Remedy", "troubleshooting#a-conversion-or-a-tier-fails"),
        ]
      : badge("good", "working"),
  ]);

  return [
    warning && h("div.banner.warn", {}, message(warning), ". ", manualLink("Remedy", "backup#warnings")),
    card(
      "",
      h("div.row", {}, h("h2", {}, "Automatic backups"), button("Back up now", takeBackup, "primary")),
      h(
        "p.faint",
        {},
        every ? `Of the metadata, every ${duration(every)}. ` : "There is no schedule. ",
        manualLink("How to restore one", "backup#restore-an-automatic-backup"),
      ),
      table(
        ["Backup", "Taken", ["Size", "right"], "File data", ["Copies on", "wide"]],
        stored,
        "None is stored.",
      ),
    ),
    card(
      "Explicit backups",
      table(["Backup", "Taken", "File data kept until", ["Actions", "right"]], held, "None keeps file data."),
    ),
    tiers.length > 0 &&
      card("Backups in tiers", table(["Tier", "Backups", "Newest", ["State", "wide"]], inTiers, "")),
  ];
}

/** @param {IncomingMirror} mirror */
function mirrorState({ state, running, lagging, missing, error }) {
  if (state === "promoted") return badge("", "promoted");

  const faults = [
    state === "promoting" && "not fully promoted",
    lagging && "behind",
    missing > 0 && `lacks ${missing} files`,
    error && "failed",
  ];
  return h(
    "span.row",
    {},
    running ? badge("good", "running") : badge("", "not running"),
    faults.map((fault) => fault && badge("bad", fault)),
    error,
    faults.some(Boolean) && manualLink("Remedy", "backup#mirror-a-directory"),
  );
}

/** @param {Mirrors} mirrors */
function mirrorsView({ incoming, outgoing }) {
  const targets = incoming.map((mirror) => [
    mirror.path,
    `${mirror.source_path} in cluster ${mirror.source_cluster}`,
    mirror.complete ? time(mirror.complete) : "never",
    mirrorState(mirror),
  ]);
  const sources = outgoing.map((held) => [
    held.path,
    held.identity,
    held.snapshot,
    time(held.time),
    held.stalled
      ? [badge("bad", "stalled"), " ", manualLink("Remedy", "backup#run-it-continuously")]
      : badge("good", "recent"),
  ]);

  return [
    card(
      "Mirrors into this cluster",
      table(
        [["Folder", "wraps"], ["Source", "wraps"], "Complete as of", ["State", "wraps"]],
        targets,
        "No folder is a mirror's target.",
      ),
    ),
    card(
      "Mirrors out of this cluster",
      table(
        [["Folder", "wraps"], "Identity", ["Snapshot", "wraps"], "Taken", "State"],
        sources,
        "No folder is a mirror's source.",
      ),
    ),
    h("p", {}, manualLink("How to set up or promote a mirror", "backup#mirror-a-directory")),
  ];
}

/** @param {Route} route */
export async function protection({ signal }) {
  const backups = live("the backups", signal, () => get("backups").then(backupsView));
  const mirrors = live("the mirrors", signal, () => get("mirrors").then(mirrorsView));
  return livePage("Protection", signal, backups, mirrors);
}
