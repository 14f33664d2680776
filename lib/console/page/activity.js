// The page of activity: the busiest callers and prefixes, slow requests, and watchers.

import { call } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, keyOf, keyText, link, micros, number, rangeText, time, visible } from "./format.js";
import { badge, bar, card, heading, legend, live, state, table } from "./view.js";

const ROWS_MAX = 10;
const WATCHERS_MAX = 25;
/** @type {[Phase, string][]} */
const PHASES = [
  ["queue", "Queue"],
  ["log", "Log"],
  ["quorum", "Quorum"],
  ["apply", "Apply"],
  ["disk_read", "Disk reads"],
  ["send", "Sending"],
];

/** @param {Visit} visit */
export function activityPage({ signal }) {
  const watching = () => call("trilith/watchers", { limit: WATCHERS_MAX }, signal);
  return [
    heading("Activity", "The requests of the member that serves this page. The commands cover all endpoints."),
    live(signal, () => call("trilith/activity", {}, signal), busiest),
    card("Slow requests", "etcdctl slow", live(signal, () => call("trilith/slow", {}, signal), slowRequests)),
    card("Watchers", "etcdctl watchers", live(signal, watching, watchers)),
  ];
}

/** @param {Caller} [caller] */
function callerCell({ user, common_name, address = "", agent = "" } = {}) {
  const name = user || common_name;
  const detail = visible([name && address, agent].filter(Boolean).join(" · "));
  return h("div.caller", { title: detail }, h("strong", {}, visible(name || address)), h("small", {}, detail));
}

/** @param {Rate} rate */
function requests(rate) {
  return number(rate.reads_per_second) + number(rate.writes_per_second);
}

/** @param {Routes["trilith/activity"]} activity */
function busiest({ total = {}, callers = [], prefixes = [] }) {
  /** @type {(title: string, rates: Rate[], name: (rate: Rate) => Child) => Child} */
  const ranking = (title, rates, name) => {
    const rows = rates.slice(0, ROWS_MAX).map((rate) => {
      const [reads, writes] = [number(rate.reads_per_second), number(rate.writes_per_second)];
      const parts = [
        { value: reads, color: "c0", title: `${count(reads)} reads a second` },
        { value: writes, color: "c1", title: `${count(writes)} writes a second` },
      ];
      const traffic = number(rate.received_bytes_per_second) + number(rate.sent_bytes_per_second);
      return [name(rate), count(reads), count(writes), bytes(traffic), bar(parts, requests(total))];
    });
    if (rows.length === 0) return state("No requests", "The member has been idle for the last seconds.");
    return table([title, ">Reads/s", ">Writes/s", ">Bytes/s", "Share"], rows);
  };
  const prefix = (/** @type {Rate} */ { name }) =>
    h("a.key", { href: link("space", "prefix", keyOf(name)) }, keyText(keyOf(name)) || "(no prefix)");
  return [
    h("div.columns", {}, [
      card("Callers", "etcdctl top --by caller", ranking("Caller", callers, (rate) => callerCell(rate.caller))),
      card("Prefixes", "etcdctl top --by prefix", ranking("Prefix", prefixes, prefix)),
    ]),
  ];
}

/** @param {Routes["trilith/slow"]} slow */
function slowRequests({ requests = [], threshold_micros }) {
  if (requests.length === 0) {
    return [state("No slow requests", `None has taken longer than ${micros(threshold_micros)}.`)];
  }
  const rows = requests.slice(0, ROWS_MAX).map((request) => {
    const phases = PHASES.map(([phase, label], at) => {
      const value = number(request[`${phase}_micros`]);
      return { value, color: `c${at}`, title: `${label}: ${micros(value)}` };
    });
    const failed = request.outcome && request.outcome !== "OK" && badge(request.outcome, "bad");
    return [
      h("div.caller", {}, h("strong", {}, request.method, failed), h("small.key", {}, rangeText(request))),
      micros(request.total_micros),
      bar(phases, number(request.total_micros)),
      callerCell(request.caller),
      bytes(number(request.received_bytes) + number(request.sent_bytes)),
      time(request.start_unix_millis),
    ];
  });
  return [
    table(["Request", ">Took", "Phases", "Caller", ">Size", ">Started"], rows),
    legend(PHASES.map(([, label], at) => [label, `c${at}`])),
  ];
}

/** @param {Routes["trilith/watchers"]} result */
function watchers({ watchers = [], count: all }) {
  if (watchers.length === 0) return [state("No watchers", "No client watches keys at this member.")];
  const rows = watchers.map((watcher) => [
    callerCell(watcher.caller),
    h("span.key", {}, rangeText(watcher)),
    watcher.revisions_behind ? badge(count(watcher.revisions_behind), "warn") : badge("up to date", "good"),
  ]);
  return [
    table(["Caller", "Range", ">Revisions behind"], rows),
    number(all) > rows.length && h("p.muted", {}, `The ${rows.length} furthest behind, of ${count(all)}.`),
  ];
}
