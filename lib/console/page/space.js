// The page of space: what the children of a prefix take, as a treemap and a table.

import { call } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, keyOf, keyText, link, linked, number, plural, withKey } from "./format.js";
import { layOut } from "./treemap.js";
import { bar, card, heading, legend, live, state, table } from "./view.js";

const REFRESH_MS = 10_000;
const CHILDREN_MAX = 50;
const LARGEST_KEYS = 10;
/** The first view enters a prefix with this share of all bytes, at most this often. `etcdctl du` does the same. */
const DOMINANT_SHARE = 0.75;
const LEVELS_MAX = 16;

/** @param {Visit} visit */
export function spacePage({ params, signal }) {
  const prefix = linked(params, "prefix");
  return [
    heading("Space", "Bytes of keys and values, before compression. A compaction frees the history."),
    live(signal, () => load(prefix, params.has("prefix"), signal), draw, REFRESH_MS),
  ];
}

/**
 * Unless the user chose the prefix, goes down to where the space divides.
 * @param {Key} prefix
 * @param {boolean} isChosen
 * @param {AbortSignal} signal
 */
async function load(prefix, isChosen, signal) {
  for (let level = 0, whole = 0; ; level++) {
    const request = { prefix: btoa(prefix), limit: CHILDREN_MAX, largest: LARGEST_KEYS };
    const usage = await call("trilith/usage", request, signal);
    whole ||= size(usage.total ?? {});
    const largest = usage.total?.children?.[0];
    const dominates = largest && !largest.is_key && size(largest) >= DOMINANT_SHARE * whole;
    if (isChosen || !dominates || level === LEVELS_MAX) return { ...usage, prefix };
    prefix = keyOf(largest.name);
  }
}

/** @param {Usage} usage */
function size(usage) {
  return number(usage.live_bytes) + number(usage.history_bytes);
}

/** @param {Usage} usage */
function address(usage) {
  return usage.is_key ? link("keys", "key", keyOf(usage.name)) : link("space", "prefix", keyOf(usage.name));
}

/** @param {Routes["trilith/usage"] & {prefix: Key}} result */
function draw({ prefix, total = {}, largest = [], largest_approximate }) {
  const children = (total.children ?? []).filter((child) => size(child) > 0);
  const command = prefix ? withKey("etcdctl du", prefix) : "etcdctl du";
  const name = (/** @type {Usage} */ usage) => keyText(keyOf(usage.name).slice(prefix.length) || prefix);
  if (children.length === 0) {
    return [card("Usage", command, crumbs(prefix), state("No keys here", "There are none that you may read."))];
  }

  const sums = legend([
    ["Live", "c0", bytes(total.live_bytes)],
    ["History", "c1", bytes(total.history_bytes)],
    ["Keys", "none", count(total.keys)],
  ]);
  const rows = children.map((child) => [
    h("a.key", { href: address(child) }, name(child)),
    count(child.keys),
    bytes(child.live_bytes),
    bytes(child.history_bytes),
    bar(
      [
        { value: number(child.live_bytes), color: "c0", title: `${bytes(child.live_bytes)} live` },
        { value: number(child.history_bytes), color: "c1", title: `${bytes(child.history_bytes)} of history` },
      ],
      size(total),
    ),
  ]);
  const titles = ["Name", ">Keys", ">Live", ">History", "Share"];
  const keys = largest.map((key) => [
    h("a.key", { href: address(key) }, name(key)),
    bytes(key.live_bytes),
    bytes(key.history_bytes),
  ]);
  const more = total.more && h("p.muted", {}, `These are ${children.length} of the children. The sums include all.`);
  return [
    card("Usage", command, h("div.row", {}, crumbs(prefix), sums), treemap(total, children, name)),
    h("div.columns", {}, [
      card("Children", "", table(titles, rows), more, caveat(total.approximate)),
      keys.length > 0 &&
        card("Largest keys", "", table(["Key", ">Live", ">History"], keys), caveat(largest_approximate)),
    ]),
  ];
}

/** @param {boolean | undefined} isApproximate */
function caveat(isApproximate) {
  return isApproximate && h("p.muted", {}, "There are too many to compare them all, so a larger one may be missing.");
}

/** @param {Key} prefix */
function crumbs(prefix) {
  const levels = prefix.match(/[^/]*\/|[^/]+$/g) ?? [];
  const links = levels.map((level, at) =>
    h("a.key", { href: link("space", "prefix", levels.slice(0, at + 1).join("")) }, keyText(level)),
  );
  return h("nav.crumbs", { "aria-label": "Prefix" }, h("a", { href: link("space", "prefix", "") }, "All keys"), links);
}

/**
 * @param {Usage} total
 * @param {Usage[]} children
 * @param {(usage: Usage) => string} name
 */
function treemap(total, children, name) {
  const sizes = children.map(size);
  const rest = size(total) - sizes.reduce((sum, one) => sum + one, 0);
  // The cells are placed in percent, so the size here only has to be roughly right.
  const [width, height] = [Math.min(innerWidth, 1280) - 80, 380];
  const cells = layOut(rest > 0 ? [...sizes, rest] : sizes, width, height).map((box, at) => {
    const place = { left: box.x / width, top: box.y / height, width: box.width / width, height: box.height / height };
    const style = Object.entries(place).map(([side, share]) => `${side}: ${100 * share}%;`).join("");
    const child = children[at];
    const [label, detail] = child ? [name(child), bytes(size(child))] : ["Others", bytes(rest)];
    const text = box.width > 64 && box.height > 44 && [h("strong", {}, label), h("span", {}, detail)];
    if (!child) return h("div.cell.others", { style }, text);

    const title = `${label}: ${plural(child.keys, "key")}, ${bytes(child.live_bytes)} live, ` +
      `${bytes(child.history_bytes)} of history`;
    const history = `--history: ${(100 * number(child.history_bytes)) / size(child)}%`;
    // The table below has the same links for the keyboard.
    return h("a.cell", { href: address(child), title, style: style + history, tabindex: "-1" }, text);
  });
  return h("div.treemap", { "aria-hidden": "true" }, cells);
}
