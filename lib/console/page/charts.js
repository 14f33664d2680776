// Line charts over time, and histograms.

import { h } from "./dom.js";
import { number, time } from "./format.js";
import { legend, state } from "./view.js";

const SPAN_MS_MAX = 15 * 60_000;
/** A young member's few samples still fill a good part of the chart. */
const SPAN_MS_MIN = 60_000;

/**
 * The lowest of 2, 4, 6, 8 or 10 times a power of ten that is at least `value`. Its half is a round number, too.
 * @param {number} value
 */
function roundUp(value) {
  const step = 2 * 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return Math.max(1, Math.ceil(value / step)) * step;
}

/**
 * @param {Sample[]} samples
 * @param {[label: string, field: keyof Sample][]} lines
 * @param {(value: number) => string} format
 */
export function lineChart(samples, lines, format) {
  const last = samples.at(-1);
  if (!last) return [state("No samples yet", "The member has just started.")];
  const end = number(last.unix_millis);
  const span = Math.min(SPAN_MS_MAX, Math.max(SPAN_MS_MIN, end - number(samples[0].unix_millis)));
  const top = roundUp(Math.max(...samples.flatMap((sample) => lines.map(([, field]) => number(sample[field])))));

  const x = (/** @type {Sample} */ sample) => (100 - (100 * (end - number(sample.unix_millis))) / span).toFixed(2);
  const paths = lines.flatMap(([, field], at) => {
    const points = samples.map((sample) => `${x(sample)},${(100 - (100 * number(sample[field])) / top).toFixed(2)}`);
    const line = `M${points.join("L")}`;
    return [at === 0 && h("path.area.c0", { d: `${line}V100H${x(samples[0])}Z` }), h(`path.line.c${at}`, { d: line })];
  });
  const label = lines.map(([name, field]) => `${name}: ${format(number(last[field]))}`).join(", ");
  return [
    legend(lines.map(([name, field], at) => [name, `c${at}`, format(number(last[field]))])),
    h(
      "div.chart",
      {},
      h("div.y", {}, [top, top / 2, 0].map((value) => h("span", {}, value ? format(value) : "0"))),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label }, paths),
      h("div.x", {}, [end - span, end - span / 2, end].map((at) => h("span", {}, time(at)))),
    ),
  ];
}

/** @param {{label: string, count: number, marks: string[]}[]} buckets */
export function histogram(buckets) {
  const total = buckets.reduce((sum, bucket) => sum + bucket.count, 0);
  const highest = Math.max(...buckets.map((bucket) => bucket.count));
  const rows = buckets.map(({ label, count, marks }) => {
    const share = (100 * count) / total;
    return h(
      "li",
      { title: `${count}` },
      h("span", {}, label),
      h("div.bar", {}, h("span.c0", { style: `width: ${count ? Math.max(0.5, (100 * count) / highest) : 0}%` })),
      h("span", {}, count ? `${share < 0.1 ? "< 0.1" : share.toFixed(1)} %` : ""),
      h("small", {}, marks.length > 0 && `◂ check: ${marks.join(", ")}`),
    );
  });
  return h("ol.histogram", {}, rows);
}
