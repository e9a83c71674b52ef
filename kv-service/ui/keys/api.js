// Reads from the node, and shows whether its data is current.

import { parameters } from './dom.js';

const STALE = 'This node cannot reach a quorum. Showing its local data, which may be stale.';
const SILENT = 'The node is not responding. Showing the last known data while retrying.';

/** The time limit of a request, in milliseconds. */
const TIMEOUT = 30_000;

function announce(text) {
  const banner = document.querySelector('#banner');
  banner.hidden = !text;
  if (banner.textContent !== text) banner.textContent = text;
}

/** Returns a page. Throws an error whose message is meant for the user. `signal` ends with the view. */
export async function read(name, values, signal) {
  const url = `${location.origin}/ui/keys/${name}?${parameters({ ...values, stale: true })}`;
  const response = await fetch(url, { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT)]) }).catch(() => null);
  signal.throwIfAborted();
  if (!response) {
    announce(SILENT);
    throw new Error('The node is not responding.');
  }
  if (response.status === 403) throw new Error('You do not have permission to read this key.');
  if (!response.ok) {
    const reason = (await response.text()).trim().replace(/^etcdserver: /, '');
    throw new Error(`${reason.charAt(0).toUpperCase()}${reason.slice(1)}.`);
  }
  const page = await response.json();
  announce(page.stale ? STALE : '');
  document.querySelector('#revision').textContent = `Revision ${page.revision}`;
  return page;
}
