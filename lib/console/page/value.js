// A key's decoded value, and its history with differences.

import { call } from "./api.js";
import { button, h } from "./dom.js";
import { bytes, count, hex, keyText, visible, withKey } from "./format.js";
import { badge, card, failure, loading, localNotice, state } from "./view.js";

const CHANGES_PER_PAGE = 10;

/**
 * @param {Key} key
 * @param {AbortSignal} signal
 */
export function keyDetails(key, signal) {
  const [value, history] = [h("div.stack", {}, loading()), h("div.stack")];

  const load = async (/** @type {Int64} */ revision) => {
    try {
      const request = { key: btoa(key), revision, limit: CHANGES_PER_PAGE, decode: true };
      const result = await call("trilith/history", request, signal);
      const { changes = [], next } = result;
      if (revision === "0") value.replaceChildren(h("div.notice", {}, localNotice(result)), ...current(changes[0]));
      history.append(...changes.map((change, at) => entry(change, revision === "0" && at === 0)));
      if (next) history.append(button("Older revisions", (self) => load(next).then(() => self.remove())));
      else if (Number(result.compact_revision) > 0) {
        history.append(h("p.muted", {}, `The history before revision ${result.compact_revision} is compacted.`));
      }
      if (!history.hasChildNodes()) history.append(state("No revisions", ""));
    } catch (error) {
      if (!signal.aborted) (revision === "0" ? value : history).replaceChildren(failure(error));
    }
  };
  void load("0");
  return [
    card("Value", withKey("etcdctl get --decode", key), h("h3.key", {}, keyText(key)), value),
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
