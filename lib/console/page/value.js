// A key's decoded value, and its history with differences. Both follow the key's changes.

import { call } from "./api.js";
import { button, h } from "./dom.js";
import { bytes, count, hex, keyText, visible, withKey } from "./format.js";
import { badge, card, failure, loading, poll, state } from "./view.js";

const CHANGES_PER_PAGE = 10;

/**
 * @param {Key} key
 * @param {AbortSignal} signal
 */
export function keyDetails(key, signal) {
  const [notice, value, history] = [h("div.notice", {}, loading()), h("div.stack"), h("div.stack")];
  const ask = (/** @type {object} */ request) => call("trilith/history", { key: btoa(key), ...request }, signal);
  const page = (/** @type {Int64} */ revision) => ask({ revision, limit: CHANGES_PER_PAGE, decode: true });

  const append = (/** @type {Routes["trilith/history"]} */ { changes = [], next, compact_revision }) => {
    history.append(...changes.map((change, at) => entry(change, at === 0 && !history.hasChildNodes())));
    if (next) history.append(button("Older revisions", (self) => appendOlder(next, self)));
    else if (Number(compact_revision) > 0) {
      history.append(h("p.muted", {}, `The history before revision ${compact_revision} is compacted.`));
    }
    if (!history.hasChildNodes()) history.append(state("No revisions", ""));
  };
  const appendOlder = async (/** @type {Int64} */ revision, /** @type {HTMLElement} */ clicked) => {
    try {
      const result = await page(revision);
      if (clicked.isConnected) append(result);
      history.focus({ preventScroll: true });
      clicked.remove();
    } catch (error) {
      if (!signal.aborted) clicked.replaceWith(failure(error));
    }
  };
  history.tabIndex = -1;

  // Only a new revision is drawn, so a selection or a revealed secret lasts until then.
  const refresh = async () => {
    const newest = await ask({ limit: 1 });
    const revision = newest.changes?.[0]?.revision ?? "0";
    // The history holds still while the user is in it.
    const parts = history.matches(":focus-within") ? [value] : [value, history];
    const outdated = parts.filter((part) => part.dataset.revision !== revision || !part.hasChildNodes());
    if (outdated.length > 0) {
      const result = await page("0");
      for (const part of outdated) {
        part.dataset.revision = revision;
        part.replaceChildren();
        if (part === value) value.append(...current(result.changes?.[0]));
        else append(result);
      }
    }
    return newest;
  };
  // A browser has six connections to a member for all its tabs, and a second watch would occupy one.
  void poll(signal, notice, value, refresh);
  return [
    card("Value", withKey("etcdctl get --decode", key), h("h3.key", {}, keyText(key)), notice, value),
    card("History", withKey("etcdctl history --diff", key), history),
  ];
}

/** @param {Change | undefined} change */
function current(change) {
  if (!change) return [state("No such key", "It does not exist, and has no history.")];
  if (change.deleted) return [state("Deleted", `The key was deleted in revision ${change.revision}.`)];
  const facts = [
    badge(change.format ?? "", "accent"),
    badge(bytes(change.value_bytes)),
    badge(`version ${count(change.version)}`),
    badge(`revision ${change.revision}`),
    change.lease && badge(`lease ${hex(change.lease)}`),
  ];
  const text = () => (change.text ? h("pre", { tabindex: "0" }, visible(change.text)) : state("Empty value", ""));
  return [h("div.badges", {}, facts), masked(change, text)];
}

/**
 * Keeps a secret out of the page until the user asks for it.
 * @param {Change} change
 * @param {() => HTMLElement} content
 */
function masked(change, content) {
  if (!change.secret) return content();
  const reveal = button("Reveal the secret", () => {
    const shown = content();
    mask.replaceWith(shown);
    shown.focus();
  });
  const mask = h("div.state", {}, h("strong", { "aria-hidden": "true" }, "••••••••••••"), reveal);
  return mask;
}

/**
 * @param {Change} change
 * @param {boolean} isOpen
 */
function entry(change, isOpen) {
  const kind = change.deleted ? badge("deleted", "bad") : change.version === "1" && badge("created", "good");
  const size = !change.deleted && h("small", {}, bytes(change.value_bytes));
  const summary = h("summary", {}, h("strong", {}, `Revision ${change.revision}`), kind, size);
  return h("details", { open: isOpen && "" }, summary, masked(change, () => difference(change)));
}

/** @param {Change} change */
function difference({ diff }) {
  if (!diff) return h("p.muted", {}, "No difference from an earlier revision.");
  /** @type {Record<string, string>} */
  const styles = { "+": "added", "-": "removed", "@": "muted" };
  const lines = diff.trimEnd().split("\n").map((line) => h(`span.${styles[line[0]] ?? ""}`, {}, `${visible(line)}\n`));
  return h("pre.diff", { tabindex: "0" }, lines);
}
