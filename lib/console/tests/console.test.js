// Drives the console in headless Chromium. `SCREENSHOTS` names a directory that receives a picture of each view.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import puppeteer from "puppeteer-core";

import { Cluster, HOSTILE_KEY, HOSTILE_TEXT, READER, ROOT, eventually } from "./cluster.js";

const cluster = new Cluster();
const CONSOLE = `${cluster.urls[0]}/console/`;
/** @type {import("puppeteer-core").Browser} */
let browser;
/** @type {import("puppeteer-core").Page} */
let page;
/** @type {string[]} Uncaught errors, violations of the security policy, and requests to other hosts. */
const problems = [];

/**
 * Waits until an element shows a text.
 * @param {string} selector
 * @param {RegExp} pattern
 */
function shows(selector, pattern) {
  return eventually(async () => assert.match(await textOf(selector), pattern));
}

/** @param {string} selector */
function textOf(selector) {
  return page.$eval(selector, (element) => /** @type {HTMLElement} */ (element).innerText.replace(/\s+/g, " "));
}

/** @param {string} label */
function click(label) {
  return page.locator(`:is(a, button):not(.cell, .command)::-p-text(${JSON.stringify(label)})`).click();
}

/** @param {string} title */
function card(title) {
  return `[aria-label^="${title}"]`;
}

/** @param {string} name */
async function screenshot(name) {
  if (!process.env.SCREENSHOTS) return;
  await page.screenshot({ path: `${join(process.env.SCREENSHOTS, name)}.png`, fullPage: true });
}

/** @param {{user: string, password: string}} login */
async function logIn({ user, password }) {
  await page.locator("[name=user]").fill(user);
  await page.locator("[name=password]").fill(password);
  await page.keyboard.press("Enter");
}

before(async () => {
  await cluster.start();
  const args = ["--no-sandbox", "--disable-gpu", "--no-proxy-server"];
  browser = await puppeteer.launch({ executablePath: "/usr/bin/chromium", args, pipe: true, timeout: 120_000 });
  page = await browser.newPage();
  page.setDefaultTimeout(60_000);
  await page.setViewport({ width: 1280, height: 800 });
  page.on("pageerror", (error) => problems.push(String(error)));
  page.on("console", (message) => /Policy|Trusted/.test(message.text()) && problems.push(message.text()));
  page.on("request", (request) => request.url().startsWith("http://127.0.0.1:") || problems.push(request.url()));
});

afterEach(async () => {
  assert.deepEqual(problems.splice(0), []);
  assert.equal(await page.evaluate(() => "injected" in window), false);
  assert.deepEqual(await browser.cookies(), []);
});

after(async () => {
  cluster.stop();
  await browser?.close();
});

test("the start logs the address, which asks for a login", async () => {
  assert.ok(readFileSync(join(cluster.dir, "0.log"), "utf8").includes(`"url":"${CONSOLE}"`));
  const response = await page.goto(CONSOLE.slice(0, -1));
  assert.match(response?.headers()["content-security-policy"] ?? "", /default-src 'none'/);
  await logIn({ ...ROOT, password: "wrong" });
  await shows("[role=alert]", /Wrong user or password/);
  await screenshot("login");
});

test("a user sees only what it may read", async () => {
  await logIn(READER);
  await shows("main", /Members/);
  await click("Activity");
  await shows(card("Watchers"), /Permission denied/);
  await screenshot("forbidden");
  await click("Space");
  await shows(card("Usage"), /etcdctl du \/registry\/configmaps\/default\/ .* Keys 2 /);
  await click("Log out");
  await logIn(ROOT);
  await shows(card("Children"), /(benchmark|pods)\//);
});

test("the treemap has areas in proportion, and leads into a prefix", async () => {
  await page.goto(`${CONSOLE}#space?prefix=/registry/`);
  await shows(card("Children"), /pods\/ 120 723 kB 723 kB .*events\/ 1,500 /);
  const areas = await page.$$eval(".cell", (cells) => cells.map((cell) => cell.getBoundingClientRect().toJSON()));
  const [pods, events] = areas.map(({ width, height }) => width * height);
  assert.ok(Math.abs(pods / events - 1446 / 493.5) < 0.05, `${pods} and ${events}`);
  await screenshot("space");
  await page.click(".cell");
  await shows(card("Usage"), /etcdctl du \/registry\/pods\/ .*team-0\//);
});

test("the tree loads a level in pages, and obeys the arrow keys", async () => {
  await page.goto(`${CONSOLE}#keys?key=/registry/events/default/1000`);
  const leaves = () => page.$$eval(".tree .tree .node:not([aria-expanded])", (nodes) => nodes.length);
  await eventually(async () => assert.equal(await leaves(), 200));
  await click("Show more");
  await eventually(async () => assert.equal(await leaves(), 400));
  for (const key of /** @type {const} */ (["ArrowDown", "Enter"])) await page.keyboard.press(key);
  await shows(card("Value"), /\/registry\/events\/default\/1201 /);
  for (const key of /** @type {const} */ (["ArrowLeft", "ArrowLeft"])) await page.keyboard.press(key);
  assert.equal(await leaves(), 0);
});

test("a key has its decoded value, differences and live changes", async () => {
  await page.goto(`${CONSOLE}#keys?key=/registry/configmaps/default/web`);
  await shows(card("Value"), /json .* "replicas": "3"/);
  await shows(card("History"), /- "replicas": "1", \+ "replicas": "3",/);
  await shows(card("Live changes"), /No changes yet/);
  await page.mouse.move(0, 0);
  await cluster.put([["/registry/configmaps/default/new", "12345"]]);
  await shows(card("Live changes"), /put new \d+ 5 B/);
  await screenshot("keys");
});

test("an open key follows its changes", async () => {
  const key = "/registry/configmaps/default/new";
  await page.goto(`${CONSOLE}#keys?key=${key}`);
  await shows(card("Value"), /12345/);
  await cluster.put([[key, "changed"]]);
  await shows(card("Value"), /version 2 .*changed/);
  await shows(card("History"), /-12345 \+changed/);
});

test("keys and values with markup stay text", async () => {
  await page.locator("[type=search]").fill("onerror");
  await page.keyboard.press("Enter");
  await shows(".browser", /No matches/);
  await page.click("[type=checkbox]");
  await click("Search");
  await page.locator(".browser .node").click();
  await shows(card("Value"), /onerror/);
  assert.equal(await textOf(`${card("Value")} pre`), HOSTILE_TEXT);
  assert.equal(await textOf("h3"), HOSTILE_KEY.replace("\x1b", "\\x1b").replace("\u202e", "\\u{202e}"));
  assert.equal(await page.$("main script, main img"), null);
  await screenshot("search");
});

test("a secret is masked until it is clicked", async () => {
  await page.goto(`${CONSOLE}#keys?key=/registry/secrets/default/db`);
  await shows(card("History"), /Reveal/);
  assert.doesNotMatch(await page.content(), /hunter2/);
  await screenshot("secret");
  await click("Reveal the secret");
  await shows(card("Value"), /hunter2/);
});

test("activity names the callers, slow requests and watchers of the load", async () => {
  await click("Activity");
  await shows(card("Prefixes"), /\/benchmark\//);
  await eventually(async () => {
    await cluster.put([["/notes/a", ""]]);
    assert.ok((await textOf(card("Callers"))).includes(HOSTILE_TEXT));
  });
  await shows(card("Slow requests"), /KV\/Txn .*root .* Queue Log Quorum/);
  await shows(card("Watchers"), /\/benchmark\/(pods|nodes)\/\*/);
  await screenshot("activity");
});

test("the disks have their sync times beside the saved check", async () => {
  await click("Disks");
  await shows(card("Syncs of m1's log"), /%.* syncs since the member started/);
  await shows(card("Compared"), /p50 [≤>] [\d.]+ .?s 110 µs .*8,600 syncs a second/);
  await screenshot("disks");
});

test("every page fits into a narrow window, and the theme can be changed", async () => {
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await click("Dark");
  assert.notEqual(await background(), light);
  await page.setViewport({ width: 380, height: 700 });
  for (const name of ["Cluster", "Disks", "Space", "Activity", "Keys"]) {
    await click(name);
    await shows("h1", new RegExp(name));
    await eventually(async () => assert.equal(await page.$(".loading"), null));
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 380, name);
    await screenshot(`narrow-${name.toLowerCase()}`);
  }
  await page.setViewport({ width: 1280, height: 800 });
});

test("etcdctl console needs its token and no login, and forwards only reads", async () => {
  const login = `--user=${ROOT.user}:${ROOT.password}`;
  const { stdout } = cluster.spawn("etcdctl", ["console", `--endpoints=${cluster.urls[1]}`, login]);
  const url = /http\S+/.exec(String(await once(/** @type {NodeJS.EventEmitter} */ (stdout), "data")))?.[0] ?? "";
  assert.match(url, /^http:\/\/127\.0\.0\.1:\d+\/[0-9a-f]{32}\/console\/$/);

  /** @type {(path: string) => Promise<number | undefined>} */
  const code = async (path) => (await (await fetch(new URL(path, url), { method: "POST", body: "{}" })).json()).code;
  const paths = ["../v3/trilith/usage", `/${"0".repeat(32)}/v3/trilith/usage`, "/v3/trilith/usage"];
  const writes = ["../v3/kv/put", "../v3/kv/txn", "../v3/auth/authenticate", "../v3/maintenance/snapshot"];
  assert.deepEqual(await Promise.all([...paths, ...writes].map(code)), [undefined, 5, 5, 7, 7, 7, 7]);

  await page.goto(`${url}#keys?key=/registry/configmaps/default/web`);
  await shows(card("Value"), /"replicas": "3"/);
  await shows(card("Live changes"), /No changes yet/);
  await page.mouse.move(0, 0);
  await cluster.put([["/registry/configmaps/default/forwarded", "1"]]);
  await shows(card("Live changes"), /put forwarded/);

  // A changed password ends all tokens of its user. Only a stream is opened afterwards.
  await page.goto(CONSOLE);
  await cluster.call("auth/user/changepw", { name: ROOT.user, password: ROOT.password });
  await cluster.logIn();
  cluster.etcdctl(login, "endpoint", "health");
  const body = JSON.stringify({ create_request: { key: btoa("k") } });
  const stream = (await fetch(new URL("../v3/watch", url), { method: "POST", body })).body?.getReader();
  const { result } = JSON.parse(new TextDecoder().decode((await stream?.read())?.value));
  await stream?.cancel();
  assert.deepEqual([result.created, result.canceled], [true, undefined]);
  await logIn(ROOT);
  await shows("main", /Members/);
});

test("the cluster's page follows members that are killed", async () => {
  await page.goto(`${CONSOLE}#cluster`);
  await shows("main", /Tolerates 1 failure 3 of 3 voters .*Requests of m1 Reads/);
  const row = String.raw`reachable [\d,]+ [\d.]+ .?B \d+ (s|min) Trilith \d\S+ commit [^;]+; formats: store \d.*`;
  await shows(card("Members"), new RegExp(`m1.*${row}m2 .*${row}m3 .*${row}`));
  await shows(card("Recent elections"), /:\d\d m[123] \d/);
  await screenshot("cluster");
  cluster.processes[2].kill("SIGKILL");
  await shows("main", /Tolerates 0 failures 2 of 3 voters .*m3 follower unreachable/);
  await shows("aside", /warning Member m3 does not answer/);
  await click("Light");
  await screenshot("killed");

  cluster.processes[1].kill("SIGKILL");
  await shows("main", /Tolerates No quorum 1 of 3 voters/);
  await click("Space");
  await shows("main", /No quorum This is the member's own state.*(registry|benchmark)/);
  await shows("aside", /critical No quorum: .* 1 of 3 voters are up/);
  await click("Cluster");
  await shows("main", /Members/);
  await screenshot("no-quorum");
  cluster.processes[0].kill("SIGKILL");
  await shows("main", /The member does not answer.*Members/);
  await screenshot("unreachable");
});
