// Lists the directories and keys that start with a prefix.

import { bytes, plural } from '../texts.js';
import { read } from './api.js';
import { SLASH, fromBase64, line } from './bytes.js';
import { element, link, shortened } from './dom.js';
import { summary } from './kubernetes.js';

function row(entry, skipped, only) {
  if (entry.prefix !== undefined) {
    const prefix = fromBase64(entry.prefix);
    const name = link('a.bytes', { prefix, only }, shortened(line(prefix.subarray(skipped))));
    return element('li.directory', name, element('span.note', plural(entry.keys, 'key')));
  }
  const key = fromBase64(entry.key);
  // A key can equal the name of its directory.
  const name = link('a.bytes', { key }, shortened(line(key.length > skipped ? key.subarray(skipped) : key)));
  return element('li', name, element('span.bytes.short', summary(key, entry.value)), element('span.note', bytes(entry.value.bytes)));
}

export class Level {
  root = element('section', element('p.note.loading', 'Loading'));
  /** The contents on the screen. An unchanged list keeps its focus and selection. */
  #shown = null;

  constructor({ prefix, from, only }, signal) {
    Object.assign(this, { prefix, from, only, signal });
  }

  /** Returns the page that it has read. */
  async update() {
    const page = await read('level', { prefix: this.prefix, from: this.from }, this.signal);
    if (page.denied) throw new Error('You do not have permission to read keys with this prefix.');
    this.#show(page);
    return page;
  }

  #show({ entries, keys, next }) {
    const contents = JSON.stringify([entries, keys, next]);
    if (contents === this.#shown) return;
    this.#shown = contents;
    const { prefix, only } = this;
    const skipped = prefix.lastIndexOf(SLASH) + 1;
    const first = this.from ? link('a', { prefix, only }, 'First page') : null;
    const more = next ? link('a', { prefix, from: fromBase64(next), only }, 'Next page') : null;
    this.root.replaceChildren(
      element('div.title', element('h2', plural(keys, 'key'))),
      element('ul.entries', ...entries.map((entry) => row(entry, skipped, only))),
      keys === 0 ? element('p.note', 'No keys with this prefix are visible to you.') : element('p.pager', first, more),
    );
  }
}
