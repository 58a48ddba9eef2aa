// How the operators' pages word times, names and the leader's messages.

import { h } from "../ui.js";

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {string} line a message with commands in backticks */
export const message = (line) =>
  capitalized(line)
    .split(/`([^`]+)`/)
    .map((part, at) => (at % 2 ? h("code", {}, part) : part));
