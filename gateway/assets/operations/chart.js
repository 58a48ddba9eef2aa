// A line chart over time. Only the lines are SVG, so the labels keep their size at any width.

import { card, h } from "../ui.js";

/** @import { TrendPoint, Trends } from "../responses.js" */
/** @typedef {{factor: number, names: string[]}} Units each is `factor` times the one before it */
/** @typedef {[string, keyof TrendPoint]} Line its name and its key */

const INTERVALS = 4;
const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;

const clock = (/** @type {number} */ ms) =>
  new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const rounded = (/** @type {number} */ value) => value.toLocaleString([], { maximumSignificantDigits: 3 });

/**
 * The largest unit in which a value is at least 1.
 * @param {number} value
 * @param {Units} units
 */
function unitOf(value, { factor, names }) {
  const power = names.filter((_, power) => power > 0 && value >= factor ** power).length;
  return { name: names[power], size: factor ** power };
}

/**
 * @param {number | null | undefined} value
 * @param {Units} units
 */
function amount(value, units) {
  if (typeof value !== "number") return "–";
  const unit = unitOf(value, units);
  return `${rounded(value / unit.size)} ${unit.name}`;
}

/**
 * Round values from the top down to 0.
 * @param {number} peak
 */
function valueTicks(peak) {
  const least = (peak || INTERVALS) / INTERVALS;
  const magnitude = 10 ** Math.floor(Math.log10(least));
  const step = magnitude * ([1, 1.5, 2, 2.5, 5].find((multiple) => multiple * magnitude >= least) ?? 10);
  return Array.from({ length: INTERVALS + 1 }, (_, at) => (INTERVALS - at) * step);
}

/**
 * Labels at round local times.
 * @param {Trends} trends
 */
function timeLabels({ from, to }) {
  const step = to - from > HOUR_MS ? 6 * HOUR_MS : 2 * MINUTE_MS;
  const zone = new Date(to).getTimezoneOffset() * MINUTE_MS;
  const labels = [];
  for (let tick = Math.ceil((from - zone) / step) * step + zone; tick <= to; tick += step) {
    const label = h("span", {}, clock(tick));
    label.style.left = `${(100 * (tick - from)) / (to - from)}%`;
    labels.push(label);
  }
  return labels;
}

/**
 * A line begins anew after each step that has no value. A lone value becomes a dot.
 * @param {Trends} trends
 * @param {keyof TrendPoint} key
 * @param {number} top
 */
function outline({ from, to, step, points }, key, top) {
  const known = points.filter((point) => point[key] !== null);
  const commands = known.map((point, at) => {
    const x = ((100 * (point.time - from)) / (to - from)).toFixed(2);
    const y = (100 - (100 * Number(point[key])) / top).toFixed(2);
    return known[at - 1]?.time === point.time - step ? `L${x} ${y}` : `M${x} ${y}h0`;
  });
  return commands.join("");
}

/**
 * The legend has the current values, or those under the pointer.
 * @param {string} title
 * @param {Trends} trends
 * @param {Line[]} lines
 * @param {Units} units
 */
export function chart(title, trends, lines, units) {
  const { from, to, step, points } = trends;
  const peak = Math.max(0, ...points.flatMap((point) => lines.map(([, key]) => point[key] ?? 0)));
  const unit = unitOf(peak, units);
  const ticks = valueTicks(peak / unit.size);

  const legend = h("div.row");
  const showValues = (/** @type {number} */ time) => {
    const point = points.filter((point) => point.time <= time && time < point.time + 2 * step).at(-1);
    const values = lines.map(([name, key], at) =>
      h(`small.plot-key.line-${at}`, {}, `${name} ${amount(point?.[key], units)}`),
    );
    legend.replaceChildren(h("small", {}, time === to ? "Now" : clock(time)), ...values);
  };
  showValues(to);

  const grid = ticks.map((_, at) => `M0 ${(100 * at) / INTERVALS}H100`).join("");
  const drawing = h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
    h("path.plot-grid", { d: grid }),
    lines.map(([, key], at) => h(`path.line-${at}`, { d: outline(trends, key, ticks[0] * unit.size) })),
  );
  drawing.addEventListener("pointerleave", () => showValues(to));
  drawing.addEventListener("pointermove", (/** @type {PointerEvent} */ event) => {
    const { left, width } = drawing.getBoundingClientRect();
    showValues(from + ((to - from) * (event.clientX - left)) / width);
  });

  const plot = h(
    "div.plot",
    { role: "img", "aria-label": `${title}: peak ${amount(peak, units)}` },
    h(
      "div.plot-values",
      {},
      ticks.map((tick) => h("span", {}, `${rounded(tick)} ${unit.name}`)),
    ),
    drawing,
    h("div.plot-times", {}, timeLabels(trends)),
  );
  return card("", h("div.row", {}, h("h2", {}, title), legend), plot);
}
