// The page of keys: the tree or a search, beside the selected key and the live changes around it.

import { liveChanges } from "./changes.js";
import { button, h, update } from "./dom.js";
import { keyOfText, link, linked, withKey } from "./format.js";
import { searchResults } from "./search.js";
import { keyTree } from "./tree.js";
import { keyDetails } from "./value.js";
import { card, heading, state } from "./view.js";

/**
 * Returns a function that gives a new signal, and aborts the previous one.
 * @param {AbortSignal} parent
 */
function successiveSignals(parent) {
  let current = new AbortController();
  return () => {
    current.abort();
    current = new AbortController();
    return AbortSignal.any([parent, current.signal]);
  };
}

/** @param {Visit} visit */
export function keysPage({ params, signal }) {
  let selected = linked(params, "key");
  const [details, browser] = [h("div.stack"), h("div.browser")];
  const [detailsSignal, browserSignal] = [successiveSignals(signal), successiveSignals(signal)];

  const show = () => {
    const signal = detailsSignal();
    const changes = () => liveChanges(selected.slice(0, selected.lastIndexOf("/") + 1), signal);
    if (selected) return details.replaceChildren(...keyDetails(selected, signal), changes());

    // A watch of all keys receives every value that is written, so it waits for a click.
    const none = state("No key selected", "Choose a key in the tree, or search for one.");
    none.append(button("Watch all keys", () => details.replaceChildren(changes())));
    details.replaceChildren(h("section.card", {}, none));
  };
  const select = (/** @type {Key} */ key) => {
    selected = key;
    // Unlike a link, this keeps the tree as it is.
    history.pushState(null, "", link("keys", "key", key));
    show();
  };
  browser.addEventListener("click", ({ target }) => {
    const node = target instanceof Element && target.closest(".node:not([aria-expanded])");
    if (!node) return;
    browser.querySelector("[aria-current]")?.removeAttribute("aria-current");
    node.ariaCurrent = "true";
  });

  const text = input({ type: "search", placeholder: "Search keys", "aria-label": "Text to search for" });
  const values = input({ type: "checkbox" });
  const form = h("form.search", { role: "search" }, text, h("label", {}, values, "Values"), h("button", {}, "Search"));
  const side = card("Browse", "etcdctl du", form, browser);
  const browse = () => {
    const [signal, wanted] = [browserSignal(), keyOfText(text.value)];
    const command = wanted ? withKey(`etcdctl find${values.checked ? " --values" : ""}`, wanted) : "etcdctl du";
    side.querySelectorAll(".command").forEach((element) => update(element, [command]));
    browser.replaceChildren(
      wanted ? searchResults(wanted, values.checked, signal, select) : keyTree({ signal, selected, select }),
    );
  };
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    browse();
  });
  text.addEventListener("input", () => text.value || browse());

  browse();
  show();
  return [
    heading("Keys", "Decoded values, their history, and changes as they happen."),
    h("div.split", {}, side, details),
  ];
}

/** @param {Record<string, string>} attributes */
function input(attributes) {
  return /** @type {HTMLInputElement} */ (h("input", attributes));
}
