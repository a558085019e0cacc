// Session key storage and authenticated requests. The key is kept in local storage, which is private to this
// origin. A cookie would be sent to every service on the same host.

const KEY = "skep-key";
const SUBPROTOCOL = "skep";

const key = () => localStorage.getItem(KEY) ?? "";

/** Sends an authenticated request to the server. */
export function call(path, { headers = {}, ...options } = {}) {
  return fetch(path, { ...options, headers: { ...headers, Authorization: `Bearer ${key()}` } });
}

/** Sends a POST request with a JSON body. */
export function post(path, payload) {
  const headers = { "Content-Type": "application/json" };
  return call(path, { method: "POST", headers, body: JSON.stringify(payload) });
}

/** Opens an authenticated WebSocket to the server. */
export function connect(path) {
  const scheme = location.protocol === "https:" ? "wss" : "ws";
  return new WebSocket(`${scheme}://${location.host}${path}`, key() ? [SUBPROTOCOL, key()] : SUBPROTOCOL);
}

/**
 * Logs in with the URL's token, if any. Returns null if the user is logged in, or {problem, command}
 * otherwise.
 */
export async function logIn() {
  const token = new URLSearchParams(location.hash.slice(1)).get("login");
  let problem = null;
  if (token) {
    history.replaceState(null, "", location.pathname);
    const response = await post("/login", { token });
    if (response.ok) localStorage.setItem(KEY, (await response.json()).key);
    else problem = await response.json();
  }
  const me = await call("/me");
  return me.status === 401 ? (problem ?? me.json()) : null;
}
