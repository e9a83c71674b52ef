// The key browser. The fragment of the URL selects the view: `#prefix=…&from=…`, or `#key=…&revision=…`.
// `&only=deletes` filters the changes.

import { SILENT } from './api.js';
import { SLASH, fromLine, fromUrl, line } from './bytes.js';
import { Changes } from './changes.js';
import { link, parameters, shortened } from './dom.js';
import { Level } from './level.js';
import { Value } from './value.js';

/** The time between two requests for new changes, in milliseconds. */
const POLL_PAUSE = 1000;
/** The time after a keystroke until the search starts, in milliseconds. */
const TYPING_PAUSE = 200;
/** The time after which the page reports a hanging request, in milliseconds. The request itself may still succeed. */
const PATIENCE = 5000;

const STALE = 'This node cannot reach a quorum. Showing its local data, which may be stale.';

const search = document.querySelector('#search input');
let running = new AbortController();

function currentView() {
  const given = new Map(location.hash.slice(1).split('&').map((part) => part.split(/=(.*)/s, 2)));
  const bytes = (name) => (given.get(name) ? fromUrl(given.get(name)) : null);
  const revision = /^\d{1,19}$/.test(given.get('revision')) ? given.get('revision') : null;
  const only = given.get('only') === 'deletes' ? 'deletes' : null;
  return { key: bytes('key'), prefix: bytes('prefix') ?? new Uint8Array(), from: bytes('from'), revision, only };
}

function showPath({ key, prefix, only }) {
  const path = key ?? prefix;
  const parts = [link('a', { only }, 'All keys')];
  for (let start = 0; start < path.length; ) {
    const end = path.indexOf(SLASH, start) + 1 || path.length;
    const view = key && end === path.length ? { key } : { prefix: path.subarray(0, end) };
    parts.push(link('a', { ...view, only }, shortened(line(path.subarray(start, end)))));
    start = end;
  }
  document.querySelector('#path').replaceChildren(...parts);
  document.title = `${shortened(line(path)) || 'Keys'} · kvd`;
  if (document.activeElement !== search) search.value = line(path);
}

function announce(text, hasFailed) {
  const banner = document.querySelector('#banner');
  banner.hidden = !text;
  if (banner.textContent !== text) banner.textContent = text;
  document.querySelector('#view').classList.toggle('outdated', hasFailed);
}

/** Updates both panes, and reports the outcome. Returns the cluster id, unless the update has failed. */
async function refresh(first, changes, signal) {
  const fail = (reason) => signal.aborted || announce(`${reason} Retrying; anything below may be outdated.`, true);
  const hanging = setTimeout(() => fail(SILENT), PATIENCE);
  const results = await Promise.allSettled([first.update(), changes.update()]);
  clearTimeout(hanging);
  const failure = results.find(({ status }) => status === 'rejected');
  if (failure) fail(failure.reason.message);
  if (failure || signal.aborted) return null;
  const page = results[0].value;
  announce(page.stale ? STALE : '', false);
  document.querySelector('#revision').textContent = `Revision ${page.revision}`;
  changes.select(page.revisions?.[0]?.revision);
  return page.origin?.cluster_id;
}

async function open() {
  running.abort();
  running = new AbortController();
  const { signal } = running;
  const view = currentView();
  const first = view.key ? new Value(view, signal) : new Level(view, signal);
  const changes = new Changes(view, signal);
  showPath(view);
  document.querySelector('#view').replaceChildren(first.root, changes.root);
  let shownCluster = null;
  while (!signal.aborted) {
    const cluster = await refresh(first, changes, signal);
    shownCluster ??= cluster;
    // After a restore, or with a new port forward, the listed revisions belong to another cluster.
    if (cluster && cluster !== shownCluster) open();
    do await new Promise((resolve) => setTimeout(resolve, POLL_PAUSE));
    while (document.hidden && !signal.aborted);
  }
}

let typing = null;
function startSearch() {
  clearTimeout(typing);
  location.replace(`#${parameters({ prefix: fromLine(search.value), only: currentView().only })}`);
}
search.addEventListener('input', () => {
  clearTimeout(typing);
  typing = setTimeout(startSearch, TYPING_PAUSE);
});
search.form.addEventListener('submit', (event) => {
  event.preventDefault();
  startSearch();
});
addEventListener('hashchange', open);
open();
