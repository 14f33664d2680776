// Searches keys and values, one bounded step of the server after another.

import { call } from "./api.js";
import { button, h, update } from "./dom.js";
import { count, keyOf, keyText, plural } from "./format.js";
import { failure, localNotice, state } from "./view.js";

/** The search pauses after this many matches. */
const MATCHES_PER_PAGE = 200;

/**
 * The list of matches, which fills while the search runs.
 * @param {Key} text
 * @param {boolean} values
 * @param {AbortSignal} signal
 * @param {(key: Key) => void} select
 */
export function searchResults(text, values, signal, select) {
  const [list, status] = [h("ul.tree"), h("div.stack", {}, h("p.muted", {}, "Searching…"))];
  let [start, searched] = ["", 0];

  const step = async () => {
    const request = { text: btoa(text), values, start, limit: MATCHES_PER_PAGE };
    const found = await call("trilith/find", request, signal);
    for (const match of found.matches ?? []) {
      const label = h("span.key", {}, keyText(keyOf(match.key)));
      const node = h("button.node", { type: "button" }, label, match.in_value && h("small", {}, "in value"));
      node.addEventListener("click", () => select(keyOf(match.key)));
      list.append(h("li", {}, node));
    }
    [start, searched] = [found.next ?? "", searched + Number(found.keys_searched ?? 0)];
    const summary = `${count(list.children.length)} found in ${plural(searched, "key")}${start ? " so far" : ""}.`;
    const isEmpty = !start && !list.hasChildNodes();
    update(status, [isEmpty ? state("No matches", summary) : h("p.muted", {}, summary), localNotice(found)]);
  };
  const search = async () => {
    const enough = list.children.length + MATCHES_PER_PAGE;
    try {
      do await step();
      while (start && list.children.length < enough);
      if (start) status.append(button("Search on", search));
    } catch (error) {
      if (!signal.aborted) status.replaceChildren(failure(error), button("Try again", search));
    }
  };
  void search();
  return h("div.stack", {}, list, status);
}
