// The tree of keys. It loads one page of one level at a time, so its speed does not depend on the number of keys.

import { call } from "./api.js";
import { button, h } from "./dom.js";
import { bytes, count, keyOf, keyText, number } from "./format.js";
import { failure, loading, localNotice, state } from "./view.js";

const CHILDREN_PER_PAGE = 200;

/** @typedef {{signal: AbortSignal, selected: Key, select: (key: Key) => void}} Tree */

/**
 * The whole tree, opened down to the selected key.
 * @param {Tree} tree
 */
export function keyTree(tree) {
  const root = level(tree, "");
  root.addEventListener("keydown", (event) => navigate(root, event));
  return root;
}

/**
 * @param {Tree} tree
 * @param {Key} prefix
 */
function level(tree, prefix) {
  const list = h("ul.tree");
  void loadPage(tree, prefix, "", list);
  return list;
}

/**
 * @param {Tree} tree
 * @param {Key} prefix
 * @param {Base64} start
 * @param {HTMLElement} list
 */
async function loadPage(tree, prefix, start, list) {
  const last = list.appendChild(h("li", {}, loading()));
  /** @type {(label: string, from: Base64) => HTMLElement} */
  const more = (label, from) =>
    button(label, async () => {
      const at = list.children.length - 1;
      list.lastElementChild?.remove();
      await loadPage(tree, prefix, from, list);
      list.children[at]?.querySelector("button")?.focus();
    });
  try {
    const request = { prefix: btoa(prefix), key_order: true, start, limit: CHILDREN_PER_PAGE };
    const usage = await call("trilith/usage", request, tree.signal);
    const children = usage.total?.children ?? [];
    const isOnlyChild = children.length === 1 && !start && !usage.next;
    last.replaceWith(...children.map((child) => item(tree, prefix, child, isOnlyChild)));
    if (usage.next) list.append(h("li.more", {}, more("Show more", usage.next)));
    if (!list.hasChildNodes()) list.append(h("li", {}, state("No keys", "There are none that you may read.")));
    if (!prefix && !start && usage.local) list.prepend(h("li", {}, localNotice(usage)));
  } catch (error) {
    if (!tree.signal.aborted) last.replaceChildren(failure(error), more("Try again", start));
  }
}

/**
 * @param {Tree} tree
 * @param {Key} prefix
 * @param {Usage} usage
 * @param {boolean} isOnlyChild
 */
function item(tree, prefix, usage, isOnlyChild) {
  const name = keyOf(usage.name);
  const isDeleted = number(usage.keys) === 0;
  const detail = isDeleted ? "deleted" : usage.is_key ? bytes(usage.live_bytes) : count(usage.keys);
  const label = h("span.key", {}, keyText(name.slice(prefix.length) || name));
  const node = h(`button.node.${isDeleted ? "muted" : ""}`, { type: "button" }, label, h("small", {}, detail));
  const element = h("li", {}, node);
  if (usage.is_key) {
    if (name === tree.selected) node.ariaCurrent = "true";
    node.addEventListener("click", () => tree.select(name));
    return element;
  }

  const expand = (/** @type {boolean} */ isOpen) => {
    node.ariaExpanded = String(isOpen);
    if (isOpen) element.append(level(tree, name));
    else node.nextElementSibling?.remove();
  };
  node.addEventListener("click", () => expand(node.ariaExpanded === "false"));
  expand(isOnlyChild || tree.selected.startsWith(name));
  return element;
}

/**
 * Moves through the tree with the arrow keys.
 * @param {HTMLElement} root
 * @param {KeyboardEvent} event
 */
function navigate(root, event) {
  const buttons = [...root.querySelectorAll("button")];
  const at = buttons.findIndex((button) => button === event.target);
  if (at < 0 || !event.key.startsWith("Arrow") || event.altKey) return;
  event.preventDefault();

  const node = buttons[at];
  const toggles = { ArrowLeft: "true", ArrowRight: "false" }[event.key];
  if (toggles && node.ariaExpanded === toggles) node.click();
  else if (event.key === "ArrowLeft") node.closest("ul")?.closest("li")?.querySelector("button")?.focus();
  else buttons[at + (event.key === "ArrowUp" ? -1 : 1)]?.focus();
}
