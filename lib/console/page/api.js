// Calls the member's JSON gateway. The token of a login stays in this tab's session storage.

const TOKEN = "trilith-token";
const TIMEOUT_MS = 10_000;
/** gRPC's status codes. */
const CODE = { deadlineExceeded: 4, permissionDenied: 7, unimplemented: 12, unavailable: 14, unauthenticated: 16 };

/** A failed call. */
export class ApiError extends Error {
  /**
   * @param {"login" | "forbidden" | "unreachable" | "unsupported" | "failed"} kind
   * @param {string} message
   */
  constructor(kind, message) {
    super(message);
    this.kind = kind;
  }
}

/** @param {{code?: number, message?: string}} status */
function errorOf({ code, message = "" }) {
  const needsLogin = /user name is empty|revision of auth store is old/.test(message);
  if (code === CODE.unauthenticated || needsLogin) return new ApiError("login", message);
  if (code === CODE.permissionDenied) return new ApiError("forbidden", message);
  if (code === CODE.unavailable || code === CODE.deadlineExceeded) return new ApiError("unreachable", message);
  return new ApiError(code === CODE.unimplemented ? "unsupported" : "failed", message);
}

/**
 * @param {string} route
 * @param {object} request
 * @param {AbortSignal} signal
 */
async function post(route, request, signal) {
  const token = sessionStorage.getItem(TOKEN);
  /** @type {Record<string, string>} */
  const headers = token ? { authorization: token } : {};
  const response = await fetch(`../v3/${route}`, { method: "POST", body: JSON.stringify(request), headers, signal });
  if (response.ok) return response;

  const text = await response.text();
  if (text.startsWith("CommonName")) {
    throw new ApiError("failed", "A browser cannot log in with this certificate. Run etcdctl console instead.");
  }
  const status = text.startsWith("{") ? JSON.parse(text) : { message: text };
  throw errorOf(status.error ?? status);
}

/** @param {unknown} error */
function asApiError(error) {
  return error instanceof ApiError ? error : new ApiError("unreachable", "");
}

/**
 * @template {keyof Routes} R
 * @param {R} route
 * @param {object} request
 * @param {AbortSignal} signal
 * @returns {Promise<Routes[R]>}
 */
export async function call(route, request, signal) {
  try {
    return await (await post(route, request, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]))).json();
  } catch (error) {
    throw asApiError(error);
  }
}

/**
 * Passes on the events of a watch until it fails. The first call has none: it confirms the watch.
 * @param {object} request
 * @param {AbortSignal} signal
 * @param {(events: WatchEvent[]) => void} receive
 * @returns {Promise<never>}
 */
export async function watch(request, signal, receive) {
  try {
    const { body } = await post("watch", { create_request: request }, signal);
    const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk = await reader?.read(); chunk?.value !== undefined; chunk = await reader?.read()) {
      const lines = chunk.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? "";
      for (const { result, error } of lines.map((line) => JSON.parse(line))) {
        if (error) throw errorOf(error);
        if (result.canceled) {
          const denied = /permission denied/.test(result.cancel_reason);
          throw errorOf({ code: denied ? CODE.permissionDenied : CODE.unavailable, message: result.cancel_reason });
        }
        receive(result.events ?? []);
      }
    }
    throw new ApiError("unreachable", "");
  } catch (error) {
    throw asApiError(error);
  }
}

/**
 * @param {string} name
 * @param {string} password
 * @param {AbortSignal} signal
 */
export async function logIn(name, password, signal) {
  logOut();
  const { token = "" } = await call("auth/authenticate", { name, password }, signal);
  sessionStorage.setItem(TOKEN, token);
}

export function logOut() {
  sessionStorage.removeItem(TOKEN);
}

export function isLoggedIn() {
  return sessionStorage.getItem(TOKEN) !== null;
}
