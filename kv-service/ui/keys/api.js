// Reads from the node, and explains why a read has failed.

import { LOGGED_OUT, request } from '../request.js';
import { parameters } from './dom.js';

export const SILENT = 'The node is not responding.';

/** The timeout of a request, in milliseconds. */
const TIMEOUT = 30_000;

const REASONS = {
  401: LOGGED_OUT,
  403: 'You do not have permission to read this key.',
  502: SILENT,
  504: SILENT,
};

function explain({ status }, body) {
  if (REASONS[status]) return REASONS[status];
  const reason = body.trim().replace(/^etcdserver: /, '');
  // The node's reasons are one plain line, unlike the error page or login form of a proxy.
  if (!/^\w.{0,300}$/.test(reason)) return `The request got an unexpected response (HTTP ${status}).`;
  return `${reason.charAt(0).toUpperCase()}${reason.slice(1)}.`;
}

/** Returns a page. Throws an error whose message is meant for the user. `signal` ends with the view. */
export async function read(name, values, signal) {
  const path = `/ui/keys/${name}?${parameters({ ...values, stale: true })}`;
  const response = await request(path, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT)])).catch(() => null);
  const body = await response?.text().catch(() => null);
  signal.throwIfAborted();
  if (body == null) throw new Error(SILENT);
  if (!response.ok || !body.startsWith('{')) throw new Error(explain(response, body));
  return JSON.parse(body);
}
