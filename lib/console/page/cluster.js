// The page of the cluster: its health, its members, and this member's last 15 minutes.

import { call } from "./api.js";
import { lineChart } from "./charts.js";
import { h } from "./dom.js";
import { bytes, count, hex, micros, number, plural, visible } from "./format.js";
import { badge, card, heading, live, table, tile } from "./view.js";

/** @type {Record<string, [label: string, tone: string]>} */
const TASK_STATES = {
  off: ["Off", ""],
  ok: ["OK", "good"],
  working: ["Working", "warn"],
  failing: ["Failing", "bad"],
};

/** @param {Visit} visit */
export function clusterPage({ signal }) {
  return [
    heading("Cluster", "Members and health, as the member that serves this page sees them."),
    live(signal, () => call("trilith/overview", {}, signal), draw),
  ];
}

/** @param {Overview} overview */
function draw(overview) {
  const samples = overview.samples ?? [];
  const name = nameOf(overview, overview.header?.member_id);
  /** @type {(title: string, ...chart: [Parameters<typeof lineChart>[1], (value: number) => string]) => Child} */
  const chart = (title, lines, format) => card(`${title} of ${name}`, "", lineChart(samples, lines, format));
  return [
    h("div.tiles", {}, tiles(overview)),
    card("Members", "etcdctl endpoint status --cluster -w table", members(overview)),
    h("div.columns", {}, [
      chart("Requests", [["Reads", "reads_per_second"], ["Writes", "writes_per_second"]], (n) => `${count(n)}/s`),
      chart("Latency", [["p50", "p50_micros"], ["p99", "p99_micros"]], micros),
      chart("Database", [["File", "db_bytes"], ["In use", "db_bytes_in_use"]], bytes),
      chart("Memory", [["Resident", "resident_bytes"]], bytes),
    ]),
  ];
}

/**
 * @param {Overview} overview
 * @param {Int64 | undefined} id
 */
export function nameOf(overview, id) {
  return visible(overview.members?.find((member) => member.id === id)?.name || hex(id));
}

/** @param {Overview} overview */
function tiles(overview) {
  const tolerated = number(overview.failures_tolerated);
  const voters = (overview.members ?? []).filter((member) => !member.learner);
  const up = `${voters.filter((member) => member.reachable).length} of ${plural(voters.length, "voter")} reachable`;
  const alarms = (overview.alarms ?? []).map(({ alarm, memberID }) => `${alarm} on ${nameOf(overview, memberID)}`);
  const size = number(overview.samples?.at(-1)?.db_bytes);
  const quota = number(overview.quota_bytes);
  return [
    tolerated < 0
      ? tile("Tolerates", "No quorum", up, "bad")
      : tile("Tolerates", plural(tolerated, "failure"), up, tolerated > 0 ? "good" : "warn"),
    overview.leader
      ? tile("Leader", nameOf(overview, overview.leader), `revision ${count(overview.header?.revision)}`, "good")
      : tile("Leader", "None", "writes wait for an election", "bad"),
    alarms.length > 0
      ? tile("Alarms", count(alarms.length), alarms.join(", "), "bad")
      : tile("Alarms", "None", quota ? `${bytes(size)} of the ${bytes(quota)} quota` : "no quota", "good"),
    task("Backup", overview.backup),
    task("Repair", overview.repair),
  ];
}

/**
 * @param {string} label
 * @param {TaskState} [state]
 */
function task(label, { state = "off", detail = "" } = {}) {
  const [text, tone] = TASK_STATES[state] ?? [state, ""];
  return tile(label, text, visible(detail), tone);
}

/** @param {Overview} overview */
function members(overview) {
  const sorted = (overview.members ?? []).toSorted((a, b) => (a.name ?? "").localeCompare(b.name ?? ""));
  const rows = sorted.map((member) => [
    [h("strong", {}, nameOf(overview, member.id)), member.id === overview.header?.member_id && badge("this member")],
    member.id === overview.leader ? badge("leader", "accent") : member.learner ? "learner" : "follower",
    member.reachable ? badge("reachable", "good") : badge("unreachable", "bad"),
    member.entries_behind === undefined
      ? h("span.muted", { title: "Only the leader knows the lag of other members." }, "unknown")
      : count(member.entries_behind),
    h("code", {}, hex(member.id)),
    h("code", {}, visible((member.client_urls ?? []).join(" "))),
  ]);
  return table(["Name", "Role", "State", ">Entries behind", "Id", "Client URLs"], rows);
}
