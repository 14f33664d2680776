// Three members with authentication, sample keys, and a load.

import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const BIN = process.env.TRILITH_BIN ?? "";
const TIMEOUT_MS = 60_000;
export const ROOT = { user: "root", password: "root-password" };
export const READER = { user: "reader", password: "reader-password" };
export const HOSTILE_KEY = "/registry/configmaps/default/<script>window.injected=1</script>\x1b[2J\u202e";
export const HOSTILE_TEXT = '<img src="x" onerror="window.injected=1">';

/**
 * Repeats an attempt until it succeeds.
 * @template T
 * @param {() => Promise<T>} attempt
 */
export async function eventually(attempt) {
  for (const started = Date.now(); ; await sleep(100)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() - started > TIMEOUT_MS) throw error;
    }
  }
}

export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "trilith-console-"));
  /** The tests have a network namespace to themselves, or at least these ports. */
  urls = [1, 2, 3].map((n) => `http://127.0.0.1:${n}7379`);
  /** @type {import("node:child_process").ChildProcess[]} The members come first. */
  processes = [];
  token = "";

  /**
   * @param {string} program
   * @param {string[]} args
   */
  spawn(program, args) {
    const log = openSync(join(this.dir, `${this.processes.length}.log`), "a");
    const child = spawn(join(BIN, program), args, { stdio: ["ignore", "pipe", log] });
    this.processes.push(child);
    return child;
  }

  /** @param {string[]} args */
  etcdctl(...args) {
    execFileSync(join(BIN, "etcdctl"), [`--endpoints=${this.urls}`, "--command-timeout=30s", ...args]);
  }

  /**
   * @param {string} route
   * @param {object} request
   */
  async call(route, request) {
    const headers = { "grpc-metadata-user-agent": HOSTILE_TEXT, "user-agent": HOSTILE_TEXT };
    if (this.token) Object.assign(headers, { authorization: this.token });
    const body = JSON.stringify(request);
    const response = await fetch(`${this.urls[0]}/v3/${route}`, { method: "POST", headers, body });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  }

  /** @param {[key: string, value: string][]} pairs */
  async put(pairs) {
    const base64 = (/** @type {string} */ text) => Buffer.from(text).toString("base64");
    const puts = pairs.map(([key, value]) => ({ request_put: { key: base64(key), value: base64(value) } }));
    for (let at = 0; at < puts.length; at += 100) await this.call("kv/txn", { success: puts.slice(at, at + 100) });
  }

  async start() {
    const peers = this.urls.map((url) => url.replace(/79$/, "80"));
    this.urls.forEach((url, at) => {
      const dir = join(this.dir, `m${at + 1}`);
      mkdirSync(dir, { mode: 0o700 });
      const check = "timestamp_seconds 1790000000\nsyncs_per_second 8600\nsync_seconds/0.5 0.00011\n";
      writeFileSync(join(dir, "trilith-disk-check.txt"), `${check}sync_seconds/0.99 0.0021\n`);
      this.spawn("etcd", [
        ...[`--name=m${at + 1}`, `--data-dir=${dir}`, "--bcrypt-cost=4", "--warning-apply-duration=1ms"],
        ...[`--listen-client-urls=${url}`, `--advertise-client-urls=${url}`, `--listen-peer-urls=${peers[at]}`],
        `--initial-advertise-peer-urls=${peers[at]}`,
        `--initial-cluster=${peers.map((peer, other) => `m${other + 1}=${peer}`)}`,
      ]);
    });
    await eventually(() => this.put([[HOSTILE_KEY, HOSTILE_TEXT]]));
    await this.fill();

    for (const { user, password } of [ROOT, READER]) {
      this.etcdctl("user", "add", `${user}:${password}`);
      this.etcdctl("role", "add", user);
      this.etcdctl("user", "grant-role", user, user);
    }
    this.etcdctl("role", "grant-permission", READER.user, "--prefix", "read", "/registry/configmaps/");
    this.etcdctl("auth", "enable");
    await this.logIn();

    const load = ["kubernetes", "--keys=40", "--resources=pods,nodes", "--phases=load,update", "--seconds=600"];
    const client = [`--endpoints=${this.urls}`, `--user=${ROOT.user}:${ROOT.password}`, "--clients=4"];
    this.spawn("benchmark", [...load, ...client, "--rate=20", "--watchers=1"]);
  }

  async logIn() {
    this.token = "";
    const login = () => this.call("auth/authenticate", { name: ROOT.user, password: ROOT.password });
    this.token = (await eventually(login)).token;
  }

  async fill() {
    const object = (/** @type {string} */ kind, /** @type {object} */ rest) =>
      JSON.stringify({ apiVersion: "v1", kind, ...rest });
    /** @type {[resource: string, keys: number, bytes: number, versions: number][]} */
    const resources = [
      ["pods", 120, 6000, 2],
      ["events", 1500, 300, 1],
      ["leases", 100, 400, 6],
      ["replicasets", 50, 5000, 1],
      ["services", 60, 2000, 1],
      ["endpointslices", 30, 2500, 3],
      ["nodes", 12, 7000, 2],
    ];
    for (const [resource, keys, bytes, versions] of resources) {
      const namespace = (/** @type {number} */ at) => (resource === "events" ? "default" : `team-${at % 4}`);
      const key = (/** @type {number} */ at) => `/registry/${resource}/${namespace(at)}/${1000 + at}`;
      for (let version = 0; version < versions; version++) {
        await this.put(Array.from({ length: keys }, (_, at) => [key(at), "x".repeat(bytes)]));
      }
    }
    await this.put([["compact_rev_key", "1"]]);
    await this.put([["/registry/secrets/default/db", object("Secret", { data: { password: "hunter2" } })]]);
    for (const replicas of ["1", "3"]) {
      const content = { metadata: { name: "web" }, data: { replicas, region: "eu-north" } };
      await this.put([["/registry/configmaps/default/web", object("ConfigMap", content)]]);
    }
  }

  stop() {
    for (const child of this.processes) child.kill("SIGKILL");
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
