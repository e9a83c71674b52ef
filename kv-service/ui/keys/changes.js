// Lists the changes of a key or a prefix, the newest first, and adds new ones as they happen.

import { plural } from '../texts.js';
import { read } from './api.js';
import { SLASH, fromBase64, line } from './bytes.js';
import { button, element, link, parameters, shortened, stampText } from './dom.js';
import { summary } from './kubernetes.js';
import { undoControls } from './undo.js';

const PAGE_ROWS = 25;
/** A live list drops its oldest rows beyond this number. */
const MOST_ROWS = 200;
/** The number of requests after which a search of older changes waits for the user. */
const MOST_REQUESTS = 20;
/** A longer revision gets its own line. */
const MOST_INLINE_DIGITS = 6;

const checkbox = (checked) => Object.assign(element('input'), { type: 'checkbox', checked });

export class Changes {
  #list = element('ul.changes');
  #end = element('p.pager');
  #live = checkbox(true);
  /** The listed revisions. */
  revisions = [];
  /** The revision of the store through which the list is complete, or null before the first page. */
  #seen = null;
  /** The revision before which older changes can exist, or null. */
  #next = null;
  #oldest = '1';
  #isSearching = false;
  #selected = null;

  constructor(view, signal) {
    const subject = view.key ? { key: view.key } : { prefix: view.prefix };
    Object.assign(this, { subject, only: view.only, signal });
    const filter = checkbox(view.only !== null);
    filter.onchange = () => {
      location.hash = parameters({ ...subject, from: view.from, revision: view.revision, only: filter.checked ? 'deletes' : null });
    };
    const title = element('h2', subject.key ? 'Versions' : 'Recent changes');
    const options = element('div.options', element('label', filter, ' Only deletes'), element('label', this.#live, ' Live'));
    this.root = element('section', element('div.title', title, options), this.#list, this.#end);
    // An opened command or an older page must still be there when the user returns from the terminal.
    this.root.addEventListener('click', ({ target }) => {
      if (target.closest('button, .undo')) this.#live.checked = false;
    });
  }

  /** Adds the changes since the last call. */
  async update() {
    if (this.#isPaused()) return;
    const page = await this.#read({ after: this.#seen, limit: this.#seen === null ? PAGE_ROWS : MOST_ROWS });
    if (this.#isPaused()) return;
    // With a gap between the page and the list, the list starts again.
    const hasGap = this.#seen === null || page.next !== null || BigInt(page.oldest_revision) > BigInt(this.#seen) + 1n;
    if (hasGap) this.#restart(page);
    this.#prepend(page);
    if (hasGap && this.revisions.length < PAGE_ROWS) this.#searchOlder();
  }

  /** Rows neither move nor disappear while the user reads them. */
  #isPaused() {
    if (this.#seen === null) return false;
    const isScrolled = this.#list.getBoundingClientRect().top < 0;
    const hasAttention = isScrolled || this.#list.matches(':hover, :has(:focus-visible)');
    return !this.#live.checked || this.#isSearching || hasAttention;
  }

  /** Marks the row of a revision. */
  select(revision) {
    this.#selected = revision;
    for (const row of this.#list.children) row.toggleAttribute('aria-current', row.dataset.revision === revision);
  }

  #read(bounds) {
    return read('changes', { ...this.subject, ...bounds, only_deletes: this.only !== null }, this.signal);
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
    this.#list.prepend(...page.revisions.map((found) => this.#row(found, page.origin)));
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
        const page = await this.#read({ before: this.#next, limit: PAGE_ROWS });
        this.#next = page.next;
        this.revisions.push(...page.revisions);
        this.#list.append(...page.revisions.map((found) => this.#row(found, page.origin)));
      }
      this.#showEnd();
    } catch (error) {
      this.#end.replaceChildren(element('span.note', error.message), button('Retry', () => this.#searchOlder()));
    }
    this.#isSearching = false;
  }

  #showEnd() {
    let text = this.revisions.length === 0 ? `No ${this.only ?? 'changes'}.` : '';
    if (this.#next !== null) text = `${this.only ? 'Deletes' : 'Changes'} before revision ${this.#next}`;
    else if (this.#oldest !== '1') text = `The history before revision ${this.#oldest} has been compacted.`;
    if (this.#end.textContent === text) return;
    this.#end.replaceChildren(this.#next === null ? element('span.note', text) : button(text, () => this.#searchOlder()));
  }

  #row(found, origin) {
    const changes = found.count > found.first.length ? [this.#summary(found)] : found.first.map((one) => this.#change(found, one));
    const row = element('li', element('span.revision', found.revision), element('div', ...changes, element('p.note.stamp', stampText(found))));
    row.classList.toggle('stacked', found.revision.length > MOST_INLINE_DIGITS);
    row.dataset.revision = found.revision;
    row.toggleAttribute('aria-current', found.revision === this.#selected);
    row.append(...undoControls(found, origin, this.signal));
    return row;
  }

  #summary(found) {
    const prefix = fromBase64(found.prefix);
    const keys = link('a.bytes', { prefix, only: this.only }, `${shortened(line(prefix))}*`);
    return element(`p.change.${found.kind}`, element('span.kind', found.kind), keys, element('b', plural(found.count, 'key')));
  }

  #change({ revision }, change) {
    const key = fromBase64(change.key);
    const kind = change.value ? 'put' : 'delete';
    const value = change.value ? summary(key, change.value) : null;
    const label = element('span.kind', kind);
    if (this.subject.key) {
      const text = value === null ? 'deleted' : value || '(empty)';
      return element(`p.change.${kind}`, label, link('a.bytes.short', { key, revision }, text));
    }
    const name = shortened(line(key.subarray(this.subject.prefix.lastIndexOf(SLASH) + 1))) || line(key);
    return element(`p.change.${kind}`, label, link('a.bytes', { key, revision }, name), element('span.bytes.short', value));
  }
}
