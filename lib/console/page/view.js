// The parts that all pages share: cards, tables, and the states of loading, empty, forbidden and unreachable.

import { ApiError } from "./api.js";
import { h, update } from "./dom.js";

export const REFRESH_MS = 2000;
/** The event on the document that asks for a login. */
export const LOGIN_NEEDED = "login-needed";

/**
 * @param {string} title
 * @param {string} detail
 * @param {string} [kind]
 */
export function state(title, detail, kind = "empty") {
  return h(`div.state.${kind}`, { role: "status" }, h("strong", {}, title), detail && h("p", {}, detail));
}

export function loading() {
  return state("Loading…", "", "loading");
}

/**
 * Describes a failed call, and asks for a login if that would help.
 * @param {unknown} error
 */
export function failure(error) {
  if (!(error instanceof ApiError)) throw error;
  switch (error.kind) {
    case "login":
      document.dispatchEvent(new Event(LOGIN_NEEDED));
      return state("Log in", "This cluster has authentication enabled.", "forbidden");
    case "forbidden":
      return state("Permission denied", "Your user may not see this. Log in as root to see everything.", "forbidden");
    case "unreachable":
      return state("The member does not answer", error.message || "Check that it is running.", "unreachable");
    case "unsupported":
      return state("This page needs Trilith", "The member runs etcd, or an earlier release.", "failed");
    default:
      return state("The request failed", error.message, "failed");
  }
}

/**
 * Resolves after a pause, and not before the tab is visible.
 * @param {number} ms
 */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  await new Promise(requestAnimationFrame);
}

/**
 * An element that shows the result of `load`, refreshed until the signal. During an outage it keeps the last result.
 * @template {Answer} T
 * @param {AbortSignal} signal
 * @param {() => Promise<T>} load
 * @param {(result: T) => Child[]} draw
 * @param {number} [intervalMs]
 */
export function live(signal, load, draw, intervalMs = REFRESH_MS) {
  const [notice, content] = [h("div.notice", {}, loading()), h("div.stack")];
  const refresh = async () => {
    const result = await load();
    update(content, draw(result));
    return result;
  };
  void poll(signal, notice, content, refresh, intervalMs);
  return h("div.stack", {}, notice, content);
}

/**
 * Has `refresh` draw `content` until the signal, and says in `notice` why it may be out of date.
 * @param {AbortSignal} signal
 * @param {HTMLElement} notice
 * @param {HTMLElement} content
 * @param {() => Promise<Answer>} refresh
 */
export async function poll(signal, notice, content, refresh, intervalMs = REFRESH_MS) {
  for (; !signal.aborted; await pause(intervalMs)) {
    try {
      update(notice, [localNotice(await refresh())]);
      content.classList.remove("stale");
    } catch (error) {
      if (signal.aborted) return;
      update(notice, [failure(error)]);
      content.classList.add("stale");
      if (error instanceof ApiError && error.kind !== "unreachable") content.replaceChildren();
      // Each refusal would add a line to the audit log.
      if (error instanceof ApiError && error.kind === "forbidden") return;
    }
  }
}

/** @param {Answer} answer */
export function localNotice(answer) {
  return answer.local && state("No quorum", "This is the member's own state, which may be out of date.", "local");
}

/** @param {string} line */
export function command(line) {
  return h("button.command", { type: "button", title: "Copy the command" }, line);
}

/**
 * @param {string} title
 * @param {string} line gives the same in a terminal
 * @param {...(Child | Child[])} children
 */
export function card(title, line, ...children) {
  const copy = line && command(line);
  return h("section.card", { "aria-label": title }, h("header", {}, h("h2", {}, title), copy), ...children);
}

/**
 * @param {string} label
 * @param {Child} value
 * @param {string} detail
 * @param {string} [tone]
 */
export function tile(label, value, detail, tone = "") {
  return h(`div.tile.${tone}`, {}, h("span", {}, label), h("strong", {}, value), h("small", {}, detail));
}

/**
 * @param {string} text
 * @param {string} [tone]
 */
export function badge(text, tone = "") {
  return h(`span.badge.${tone}`, {}, text);
}

/**
 * A table. A title that begins with `>` marks a column of numbers.
 * @param {string[]} titles
 * @param {(Child | Child[])[][]} rows
 */
export function table(titles, rows) {
  const style = titles.map((title) => (title.startsWith(">") ? ".number" : ""));
  const head = titles.map((title, at) => h(`th${style[at]}`, { scope: "col" }, title.replace(/^>/, "")));
  const body = rows.map((cells) => h("tr", {}, cells.map((cell, at) => h(`td${style[at]}`, {}, cell))));
  return h("div.scroll", {}, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

/**
 * A horizontal bar of parts, which together fill their share of `whole`.
 * @param {{value: number, color: string, title: string}[]} parts
 * @param {number} whole
 */
export function bar(parts, whole) {
  const spans = parts.map(({ value, color, title }) =>
    h(`span.${color}`, { title, style: `width: ${whole > 0 ? (100 * value) / whole : 0}%` }),
  );
  return h("div.bar", { role: "img", "aria-label": parts.map((part) => part.title).join(", ") }, spans);
}

/** @param {[label: string, color: string, value?: string][]} entries */
export function legend(entries) {
  const items = entries.map(([label, color, value]) =>
    h("li", {}, h(`i.${color}`), label, value && h("strong", {}, value)),
  );
  return h("ul.legend", {}, items);
}

/**
 * @param {string} title
 * @param {string} about
 */
export function heading(title, about) {
  return h("div.heading", {}, h("h1", {}, title), h("p", {}, about));
}
