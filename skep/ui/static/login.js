// The key that this browser got for its link, and requests with it. It isn't a cookie, which browsers
// would send to all services on the same host; storage belongs to this page alone.

const KEY = "skep-key";
const SUBPROTOCOL = "skep";

const key = () => localStorage.getItem(KEY) ?? "";

/** A request of this page's server. */
export function call(path, { headers = {}, ...options } = {}) {
  return fetch(path, { ...options, headers: { ...headers, Authorization: `Bearer ${key()}` } });
}

/** Sends something as JSON. */
export function post(path, given) {
  const headers = { "Content-Type": "application/json" };
  return call(path, { method: "POST", headers, body: JSON.stringify(given) });
}

/** A WebSocket of this page's server. */
export function connect(path) {
  const scheme = location.protocol === "https:" ? "wss" : "ws";
  return new WebSocket(`${scheme}://${location.host}${path}`, key() ? [SUBPROTOCOL, key()] : SUBPROTOCOL);
}

/** Uses the link's token, if there is one. Returns what the user has to do to log in; null if nothing. */
export async function logIn() {
  const token = new URLSearchParams(location.hash.slice(1)).get("login");
  let problem = null;
  if (token) {
    history.replaceState(null, "", location.pathname);
    const answer = await post("/login", { token });
    if (answer.ok) localStorage.setItem(KEY, (await answer.json()).key);
    else problem = await answer.json();
  }
  const me = await call("/me");
  return me.status === 401 ? (problem ?? me.json()) : null;
}
