// The live changes below a prefix. They show keys and sizes, and no values.

import { ApiError, watch } from "./api.js";
import { h, update } from "./dom.js";
import { bytes, keyOf, keyText, link, prefixEnd, time, withKey } from "./format.js";
import { REFRESH_MS, badge, card, failure, loading, pause, state, table } from "./view.js";

const ROWS_MAX = 12;
const REDRAW_MS = 250;

/**
 * @param {Key} prefix
 * @param {AbortSignal} signal
 */
export function liveChanges(prefix, signal) {
  const content = h("div.stack", {}, loading());
  /** @type {{event: WatchEvent, at: number}[]} */
  let recent = [];
  let redraw = 0;

  const draw = () => {
    redraw = 0;
    // The rows hold still while the user is about to click one.
    if (content.matches(":hover, :focus-within") && content.querySelector("table")) return;
    const rows = recent.map(({ event: { type, kv = {} }, at }) => [
      time(at),
      type === "DELETE" ? badge("delete", "bad") : badge("put", "good"),
      h("a.key", { href: link("keys", "key", keyOf(kv.key)) }, keyText(keyOf(kv.key).slice(prefix.length) || prefix)),
      kv.mod_revision,
      type !== "DELETE" && bytes(atob(kv.value ?? "").length),
    ]);
    const empty = state("No changes yet", "Writes appear here as they happen.");
    update(content, [rows.length > 0 ? table(["Time", "Type", "Key", ">Revision", ">Size"], rows) : empty]);
  };
  const receive = (/** @type {WatchEvent[]} */ events) => {
    const added = events.slice(-ROWS_MAX).reverse().map((event) => ({ event, at: Date.now() }));
    recent = [...added, ...recent].slice(0, ROWS_MAX);
    redraw ||= setTimeout(draw, REDRAW_MS);
  };

  (async () => {
    const request = { key: btoa(prefix || "\0"), range_end: btoa(prefixEnd(prefix)) };
    for (; !signal.aborted; await pause(REFRESH_MS)) {
      const error = await watch(request, signal, receive).catch((error) => error);
      clearTimeout(redraw);
      redraw = 0;
      if (signal.aborted) return;
      update(content, [failure(error)]);
      if (error instanceof ApiError && error.kind === "forbidden") return;
    }
  })();
  const title = prefix ? `Live changes in ${keyText(prefix)}` : "Live changes";
  return card(title, withKey("etcdctl watch --prefix", prefix), content);
}
