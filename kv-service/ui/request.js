// Sends requests to the node that has served the page.

export const LOGGED_OUT = 'The node no longer accepts your login. Reload the page to log in again.';

/** The node's root, with the path prefix of a proxy. `origin` omits `user:password@`, which `fetch` refuses. */
const ROOT = location.origin + new URL('..', import.meta.url).pathname.slice(0, -1);

/** The time until a rejected password is sent again, in milliseconds. Each attempt costs the node a password hash. */
const LOGIN_PAUSE = 10_000;
let rejectedAt = -Infinity;
/** Only the first request for a route may open the browser's password dialog. */
const answered = new Set();

export async function request(path, signal) {
  if (performance.now() < rejectedAt + LOGIN_PAUSE) return new Response('', { status: 401 });
  const [route] = path.split('?');
  const headers = answered.has(route) ? { 'kvd-poll': '1' } : {};
  const response = await fetch(ROOT + path, { cache: 'no-store', headers, signal });
  answered.add(route);
  if (response.status === 401) rejectedAt = performance.now();
  return response;
}
