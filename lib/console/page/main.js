// Shows the page that the URL's fragment names, and handles what all pages share: login, theme and copying commands.

import { activityPage } from "./activity.js";
import { isLoggedIn, logOut } from "./api.js";
import { clusterPage } from "./cluster.js";
import { disksPage } from "./disks.js";
import { followDiagnosis } from "./findings.js";
import { keysPage } from "./keys.js";
import { loginForm } from "./login.js";
import { spacePage } from "./space.js";
import { LOGIN_NEEDED } from "./view.js";

/** @type {Map<string, (visit: Visit) => Node[]>} */
const PAGES = new Map(
  Object.entries({ cluster: clusterPage, disks: disksPage, space: spacePage, activity: activityPage, keys: keysPage }),
);
const THEME = "trilith-theme";
const COPIED_MS = 1200;

/** @param {string} selector */
function element(selector) {
  return /** @type {HTMLElement} */ (document.querySelector(selector));
}

let visit = new AbortController();
/** @type {AbortController | undefined} Lasts from one login to the next. */
let session;

/** @param {(signal: AbortSignal) => Node[]} content */
function show(content) {
  visit.abort();
  visit = new AbortController();
  element("main").replaceChildren(...content(visit.signal));
  element("#log-out").hidden = !isLoggedIn();
}

function showPage() {
  if (!session) {
    session = new AbortController();
    void followDiagnosis(element("aside"), session.signal);
  }
  const [, wanted = "", query = ""] = /^#(\w*)\??(.*)/.exec(location.hash) ?? [];
  const name = PAGES.has(wanted) ? wanted : "cluster";
  for (const link of document.querySelectorAll("body > header nav a")) {
    link.ariaCurrent = link.getAttribute("href") === `#${name}` ? "page" : null;
  }
  document.title = `${name[0].toUpperCase()}${name.slice(1)} · Trilith`;
  show((signal) => PAGES.get(name)?.({ params: new URLSearchParams(query), signal }) ?? []);
  // A link that had the focus may be gone.
  if (document.activeElement === document.body) element("main").focus({ preventScroll: true });
}

function showLogin() {
  logOut();
  session?.abort();
  session = undefined;
  show((signal) => [loginForm(signal, showPage)]);
  element("input").focus();
}

/** @param {string | null} chosen */
function setTheme(chosen) {
  const isDark = chosen ? chosen === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  if (chosen) document.documentElement.dataset.theme = chosen;
  element("#theme").textContent = isDark ? "Light" : "Dark";
}

/** @param {MouseEvent} event */
async function copyCommand({ target }) {
  if (!(target instanceof HTMLElement && target.matches(".command"))) return;
  // The clipboard needs TLS or loopback. Elsewhere the user copies the selection.
  if (!navigator.clipboard) return getSelection()?.selectAllChildren(target);
  await navigator.clipboard.writeText(target.textContent ?? "");
  target.classList.add("copied");
  setTimeout(() => target.classList.remove("copied"), COPIED_MS);
}

element("#theme").addEventListener("click", () => {
  localStorage.setItem(THEME, element("#theme").textContent === "Dark" ? "dark" : "light");
  setTheme(localStorage.getItem(THEME));
});
element("#log-out").addEventListener("click", showLogin);
document.addEventListener(LOGIN_NEEDED, showLogin);
document.addEventListener("click", copyCommand);
addEventListener("hashchange", showPage);
setTheme(localStorage.getItem(THEME));
showPage();
