// The page of the disks: this member's sync times, beside the result of `etcdutl disk check`.

import { call } from "./api.js";
import { histogram } from "./charts.js";
import { nameOf } from "./cluster.js";
import { h } from "./dom.js";
import { count, micros, number, plural } from "./format.js";
import { card, heading, live, state, table } from "./view.js";

/** @type {[name: string, quantile: number][]} */
const QUANTILES = [["p50", 0.5], ["p90", 0.9], ["p99", 0.99], ["p99.9", 0.999]];
const MICROS_PER_SECOND = 1e6;

/** @param {Visit} visit */
export function disksPage({ signal }) {
  return [
    heading("Disks", "Every write waits for a sync of the log. No request waits for a sync of the store."),
    live(signal, () => call("trilith/overview", {}, signal), draw),
  ];
}

/** @param {Overview} overview */
function draw(overview) {
  /** @type {Map<string, number>} */
  const check = new Map(Object.entries(JSON.parse(overview.disk_check || "{}")));
  const [log, store] = ["log", "store"].map((file) => overview.syncs?.find((times) => times.file === file) ?? {});
  const name = nameOf(overview, overview.header?.member_id);
  return [
    h("div.columns", {}, [
      card(`Syncs of ${name}'s log`, "curl ENDPOINT/metrics | grep disk_sync", distribution(log, check)),
      h("div.stack", {}, [
        card("Compared with the disk check", "etcdutl disk check DIR", comparison(log, check)),
        card(`Syncs of ${name}'s store`, "curl ENDPOINT/metrics | grep backend_commit", distribution(store)),
      ]),
    ]),
  ];
}

/**
 * The buckets, each with its upper bound.
 * @param {SyncTimes} times
 */
function bucketsOf(times) {
  const bounds = (times.bounds_micros ?? []).map(number);
  return (times.counts ?? []).map((syncs, at) => ({
    label: at < bounds.length ? `≤ ${micros(bounds[at])}` : `> ${micros(bounds.at(-1))}`,
    bound: bounds[at] ?? Infinity,
    count: number(syncs),
    /** @type {string[]} */
    marks: [],
  }));
}

/**
 * @param {Map<string, number>} check
 * @param {number} quantile
 */
function checkedMicros(check, quantile) {
  return (check.get(`sync_seconds/${quantile}`) ?? NaN) * MICROS_PER_SECOND;
}

/**
 * @param {SyncTimes} times
 * @param {Map<string, number>} [check]
 */
function distribution(times, check = new Map()) {
  const buckets = bucketsOf(times);
  const total = buckets.reduce((sum, bucket) => sum + bucket.count, 0);
  if (total === 0) return [state("No syncs yet", "The member has not written to this file since it started.")];
  for (const [name, quantile] of QUANTILES) {
    buckets.find((bucket) => checkedMicros(check, quantile) <= bucket.bound)?.marks.push(name);
  }
  const used = buckets.map((bucket) => bucket.count > 0 || bucket.marks.length > 0);
  const shown = buckets.slice(Math.max(0, used.indexOf(true) - 1), used.lastIndexOf(true) + 2);
  return [histogram(shown), h("p.muted", {}, `${plural(total, "sync")} since the member started.`)];
}

/**
 * @param {SyncTimes} log
 * @param {Map<string, number>} check
 */
function comparison(log, check) {
  const checkedAt = check.get("timestamp_seconds");
  if (checkedAt === undefined) {
    return [state("No saved check", "Run the check in the log's directory. The member reads it at its next start.")];
  }
  const buckets = bucketsOf(log);
  const total = buckets.reduce((sum, bucket) => sum + bucket.count, 0);
  const rows = QUANTILES.map(([name, quantile]) => {
    let seen = 0;
    const bucket = total > 0 ? buckets.find(({ count }) => (seen += count) >= quantile * total) : undefined;
    const checked = checkedMicros(check, quantile);
    return [name, bucket?.label ?? "–", Number.isNaN(checked) ? "–" : micros(checked)];
  });
  const date = new Date(checkedAt * 1000).toLocaleDateString("en-GB", { dateStyle: "medium" });
  return [
    table(["Sync of the log", ">In service", ">In the check"], rows),
    h("p.muted", {}, `On ${date}, the disk did ${count(check.get("syncs_per_second"))} syncs a second.`),
  ];
}
