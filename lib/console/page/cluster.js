// The page of the cluster: its health, its members, their elections and errors, and this member's last 15 minutes.

import { call } from "./api.js";
import { lineChart } from "./charts.js";
import { h } from "./dom.js";
import { diagnosis, finding } from "./findings.js";
import { bytes, count, dateTime, duration, hex, micros, number, plural, visible } from "./format.js";
import { badge, card, heading, live, state, table, tile } from "./view.js";

const ERRORS_MAX = 10;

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
    heading("Cluster", "All members, and the load of the one that serves this page."),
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
    card("Members", "etcdctl doctor", members(overview)),
    h("div.columns", {}, [
      card("Recent elections", "", elections(overview)),
      card("Recent errors", "", errors()),
      chart("Requests", [["Reads", "reads_per_second"], ["Writes", "writes_per_second"]], (n) => `${count(n)}/s`),
      chart("Latency", [["p50", "p50_micros"], ["p99", "p99_micros"]], micros),
      chart("Database", [["File", "db_bytes"], ["In use", "db_bytes_in_use"]], bytes),
      chart("Memory", [["Resident", "resident_bytes"]], bytes),
    ]),
    diagnosis.notes && card("Notes", "", diagnosis.notes.map(finding)),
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
  const unknown = () => h("span.muted", {}, "–");
  const rows = sorted.map((member) => {
    const own = diagnosis.members?.find(({ id }) => id === member.id) ?? {};
    const behind = member.entries_behind ?? own.entries_behind;
    const build = own.formats && h("small", {}, `commit ${own.commit}; formats: ${own.formats}`);
    const isServing = member.id === overview.header?.member_id;
    return [
      [h("strong", {}, nameOf(overview, member.id)), isServing && badge("this member")],
      member.id === overview.leader ? badge("leader", "accent") : member.learner ? "learner" : "follower",
      member.reachable ? badge("reachable", "good") : badge("unreachable", "bad"),
      behind ? count(behind) : unknown(),
      own.db_bytes ? bytes(own.db_bytes) : unknown(),
      own.uptime_seconds ? duration(own.uptime_seconds) : unknown(),
      own.release ? [h("div", {}, own.release), build] : unknown(),
      [h("div", {}, h("code", {}, visible((member.client_urls ?? []).join(" ")))), h("small", {}, hex(member.id))],
    ];
  });
  return table(["Name", "Role", "State", ">Entries behind", ">Size", ">Uptime", "Release", "Client URLs, id"], rows);
}

/** @param {Overview} overview */
function elections(overview) {
  const rows = diagnosis.elections?.map((one) => [dateTime(one.unix_millis), nameOf(overview, one.leader), one.term]);
  return rows ? table(["Time", "Leader", ">Term"], rows) : state("None known", "");
}

function errors() {
  const all = (diagnosis.members ?? []).flatMap(({ name, errors = [] }) => errors.map((one) => ({ name, ...one })));
  const newest = all.toSorted((a, b) => number(b.unix_millis) - number(a.unix_millis)).slice(0, ERRORS_MAX);
  const rows = newest.map((error) => [dateTime(error.unix_millis), error.name, h("span.key", {}, error.message)]);
  const none = state("None known", "With authentication, only root sees the errors that members have logged.");
  return rows.length > 0 ? table(["Time", "Member", "Error"], rows) : none;
}
