// Lists the changes of a key or a prefix, the newest first, and adds new ones as they happen.

import { plural } from '../texts.js';
import { read } from './api.js';
import { SLASH, fromBase64, line, preview } from './bytes.js';
import { button, element, link, shortened } from './dom.js';

const PAGE_ROWS = 25;
/** A live list drops its oldest rows beyond this number. */
const MOST_ROWS = 200;
/** The number of requests after which a search of older changes waits for the user. */
const MOST_REQUESTS = 20;

async function copy(code, pressed) {
  getSelection().selectAllChildren(code);
  // Without TLS, browsers have the Clipboard API only on localhost.
  const written = await navigator.clipboard?.writeText(code.textContent).then(() => true, () => false);
  pressed.textContent = written || document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C';
}

function command(text) {
  const code = element('code.bytes', text);
  return element('p.command', code, button('Copy', (event) => copy(code, event.target)));
}

export class Changes {
  #list = element('ul.changes');
  #end = element('p.pager');
  #live = Object.assign(element('input'), { type: 'checkbox', checked: true });
  /** The listed revisions. */
  revisions = [];
  /** The revision of the store through which the list is complete, or null before the first page. */
  #seen = null;
  /** The revision before which older changes can exist, or null. */
  #next = null;
  #oldest = '1';
  #isSearching = false;
  #selected = null;

  /** `subject` has a `key` or a `prefix`. */
  constructor(subject, signal) {
    Object.assign(this, { subject, signal });
    const title = element('h2', subject.key ? 'Versions' : 'Recent changes');
    this.root = element('section', element('div.title', title, element('label', this.#live, ' Live')), this.#list, this.#end);
  }

  /** Adds the changes since the last call. */
  async update() {
    // Rows do not move below the pointer.
    const isPaused = !this.#live.checked || this.#isSearching || this.#list.matches(':hover');
    if (this.#seen !== null && isPaused) return;
    try {
      const page = await this.#read({ after: this.#seen });
      // With a gap between the page and the list, the list starts again.
      const hasGap = this.#seen === null || page.next !== null || BigInt(page.oldest_revision) > BigInt(this.#seen) + 1n;
      if (hasGap) this.#restart(page);
      this.#prepend(page);
      if (hasGap && this.revisions.length === 0) this.#searchOlder();
    } catch (error) {
      if (this.#seen === null) this.#end.replaceChildren(element('span.note', error.message));
    }
  }

  /** Marks the row of a revision. */
  select(revision) {
    this.#selected = revision;
    for (const row of this.#list.children) row.toggleAttribute('aria-current', row.dataset.revision === revision);
  }

  #read(bounds) {
    return read('changes', { ...this.subject, ...bounds, limit: PAGE_ROWS }, this.signal);
  }

  #restart(page) {
    this.#next = page.next ?? (this.#seen === null ? null : String(BigInt(this.#seen) + 1n));
    this.revisions = [];
    this.#list.replaceChildren();
  }

  #prepend(page) {
    this.#seen = page.revision;
    this.#oldest = page.oldest_revision;
    this.revisions.unshift(...page.revisions);
    this.#list.prepend(...page.revisions.map((found) => this.#row(found)));
    while (page.revisions.length > 0 && this.revisions.length > MOST_ROWS) {
      this.revisions.pop();
      this.#list.lastChild.remove();
      this.#next = this.revisions.at(-1).revision;
    }
    this.#showEnd();
  }

  async #searchOlder() {
    this.#isSearching = true;
    this.#end.replaceChildren(element('span.note', 'Searching'));
    const wanted = this.revisions.length + PAGE_ROWS;
    try {
      for (let count = 0; count < MOST_REQUESTS && this.#next !== null && this.revisions.length < wanted; count += 1) {
        const page = await this.#read({ before: this.#next });
        this.#next = page.next;
        this.revisions.push(...page.revisions);
        this.#list.append(...page.revisions.map((found) => this.#row(found)));
      }
      this.#showEnd();
    } catch (error) {
      this.#end.replaceChildren(element('span.note', error.message));
    }
    this.#isSearching = false;
  }

  #showEnd() {
    let text = this.revisions.length === 0 ? 'No changes.' : '';
    if (this.#next !== null) text = `Changes before revision ${this.#next}`;
    else if (this.#oldest !== '1') text = `The history before revision ${this.#oldest} has been compacted.`;
    if (this.#end.textContent === text) return;
    this.#end.replaceChildren(this.#next === null ? element('span.note', text) : button(text, () => this.#searchOlder()));
  }

  #row(found) {
    const changes = found.count > found.first.length ? [this.#summary(found)] : found.first.map((one) => this.#change(found, one));
    const row = element('li', element('span.revision', found.revision), element('div', ...changes));
    row.dataset.revision = found.revision;
    row.toggleAttribute('aria-current', found.revision === this.#selected);
    if (found.undo) {
      const undo = command(found.undo);
      undo.hidden = found.kind === 'put' || found.count === 1;
      row.append(button('Undo…', () => (undo.hidden = !undo.hidden)), undo);
    }
    return row;
  }

  #summary(found) {
    const prefix = fromBase64(found.prefix);
    const keys = link('a.bytes', { prefix }, `${shortened(line(prefix))}*`);
    return element(`p.change.${found.kind}`, element('span.kind', found.kind), keys, element('b', plural(found.count, 'key')));
  }

  #change({ revision }, change) {
    const key = fromBase64(change.key);
    const kind = change.value ? 'put' : 'delete';
    const value = change.value ? preview(change.value) : null;
    const label = element('span.kind', kind);
    if (this.subject.key) {
      const text = value === null ? 'deleted' : value || '(empty)';
      return element(`p.change.${kind}`, label, link('a.bytes.short', { key, revision }, text));
    }
    const name = shortened(line(key.subarray(this.subject.prefix.lastIndexOf(SLASH) + 1))) || line(key);
    return element(`p.change.${kind}`, label, link('a.bytes', { key, revision }, name), element('span.bytes.short', value));
  }
}
