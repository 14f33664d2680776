// The banner above every page. The member judges the cluster, with the code of `etcdctl doctor`.

import { call } from "./api.js";
import { h, update } from "./dom.js";
import { badge, command, pause } from "./view.js";

const REFRESH_MS = 4000;
/** @type {Record<string, string>} */
const TONES = { critical: "bad", warning: "warn" };

/** @type {Diagnosis} Empty while the member gives none. */
export let diagnosis = {};

/**
 * Keeps the diagnosis and the banner current. The signal clears both, since the next user may see less.
 * @param {HTMLElement} banner
 * @param {AbortSignal} signal
 */
export async function followDiagnosis(banner, signal) {
  const show = (/** @type {Diagnosis} */ latest) => {
    diagnosis = latest;
    update(banner, (latest.findings ?? []).map(finding));
  };
  signal.addEventListener("abort", () => show({}));
  for (; !signal.aborted; await pause(REFRESH_MS)) {
    // The page below reports a member that does not answer, and asks for a login.
    const response = await call("trilith/diagnose", {}, signal).catch(() => undefined);
    if (!signal.aborted) show(response?.diagnosis ?? {});
  }
}

/** @param {Finding} finding */
export function finding({ severity = "", summary, evidence = [], fix = [] }) {
  const tone = TONES[severity] ?? "";
  return h(`details.finding.${tone}`, { open: severity === "critical" && "" }, [
    h("summary", {}, badge(severity, tone), " ", h("strong", {}, summary)),
    h("ul", {}, evidence.map((line) => h("li", {}, line))),
    ...fix.map((line) => (line.startsWith("# ") ? h("p.muted", {}, line.slice(2)) : command(line))),
  ]);
}
