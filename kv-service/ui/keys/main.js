// The key browser. The fragment of the URL selects the view: `#prefix=…&from=…`, or `#key=…&revision=…`.

import { SLASH, fromLine, fromUrl, line } from './bytes.js';
import { Changes } from './changes.js';
import { link, parameters, shortened } from './dom.js';
import { Level } from './level.js';
import { Value } from './value.js';

/** The time between two requests for new changes, in milliseconds. */
const POLL_PAUSE = 1000;
/** The time after a keystroke until the search starts, in milliseconds. */
const TYPING_PAUSE = 200;

const search = document.querySelector('#search input');
let running = new AbortController();

function currentView() {
  const given = new Map(location.hash.slice(1).split('&').map((part) => part.split(/=(.*)/s, 2)));
  const bytes = (name) => (given.get(name) ? fromUrl(given.get(name)) : null);
  const revision = /^\d{1,19}$/.test(given.get('revision')) ? given.get('revision') : null;
  return { key: bytes('key'), prefix: bytes('prefix') ?? new Uint8Array(), from: bytes('from'), revision };
}

function showPath({ key, prefix }) {
  const path = key ?? prefix;
  const parts = [link('a', {}, 'All keys')];
  for (let start = 0; start < path.length; ) {
    const end = path.indexOf(SLASH, start) + 1 || path.length;
    const view = key && end === path.length ? { key } : { prefix: path.subarray(0, end) };
    parts.push(link('a', view, shortened(line(path.subarray(start, end)))));
    start = end;
  }
  document.querySelector('#path').replaceChildren(...parts);
  document.title = `${shortened(line(path)) || 'Keys'} · kvd`;
  if (document.activeElement !== search) search.value = line(path);
}

/** Returns the two panes of a view, and the function that updates its first one. */
function panes({ key, prefix, from, revision }, signal) {
  if (!key) {
    const level = new Level(prefix, from, signal);
    return { first: level, changes: new Changes({ prefix }, signal), update: () => level.update() };
  }
  const value = new Value(key, signal);
  const changes = new Changes({ key }, signal);
  return { first: value, changes, update: async () => changes.select(await value.update(revision)) };
}

async function open() {
  running.abort();
  running = new AbortController();
  const { signal } = running;
  const view = currentView();
  const { first, changes, update } = panes(view, signal);
  showPath(view);
  document.querySelector('#view').replaceChildren(first.root, changes.root);
  while (!signal.aborted) {
    await Promise.all([changes.update(), update()]);
    do await new Promise((resolve) => setTimeout(resolve, POLL_PAUSE));
    while (document.hidden && !signal.aborted);
  }
}

let typing = null;
function startSearch() {
  clearTimeout(typing);
  location.replace(`#${parameters({ prefix: fromLine(search.value) })}`);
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
