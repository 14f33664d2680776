// The form for a user's name and password.

import { ApiError, logIn } from "./api.js";
import { h } from "./dom.js";

/**
 * @param {AbortSignal} signal
 * @param {() => void} done
 */
export function loginForm(signal, done) {
  const problem = h("p.problem", { role: "alert" });
  const form = /** @type {HTMLFormElement} */ (
    h("form.card.login", {}, [
      h("h1", {}, "Log in"),
      h("p.muted", {}, "This cluster has authentication enabled. You will see what your user may read."),
      h("label", {}, "User", h("input", { name: "user", autocomplete: "username", required: "" })),
      h("label", {}, "Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
      problem,
      h("button.primary", {}, "Log in"),
    ])
  );
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const fields = new FormData(form);
    try {
      await logIn(String(fields.get("user")), String(fields.get("password")), signal);
      done();
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      const isWrong = error.message.includes("authentication failed");
      problem.textContent = isWrong ? "Wrong user or password." : error.message || "The member does not answer.";
    }
  });
  return form;
}
