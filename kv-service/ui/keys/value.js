// Shows one version of a key as text, JSON or hex, or its difference from the version before.

import { age, bytes, number, plural } from '../texts.js';
import { read } from './api.js';
import { formatJson, fromBase64, hexDump, line, readable, utf8 } from './bytes.js';
import { diff } from './diff.js';
import { button, element } from './dom.js';

/** Longer values appear after a click, because the browser needs seconds to lay them out. */
const FIRST_CHARS = 20_000;
const FIRST_HEX_BYTES = 4096;
const FIRST_DIFF_LINES = 500;

const fact = (name, text) => element('div', element('dt', name), element('dd', text));

function facts(version, revision) {
  const ttl = version.lease_ttl_ms === null ? 'ended' : `TTL ${age(version.lease_ttl_ms)}`;
  return element(
    'dl.facts',
    fact('Size', bytes(version.bytes.length)),
    fact('Modified', `revision ${revision}`),
    fact('Created', `revision ${version.create_revision}`),
    fact('Version', number(version.version)),
    fact('Lease', version.lease === null ? 'none' : `${version.lease} (${ttl})`),
  );
}

/** Shows the first part of something long. `render` gets whether it must show all. */
function expandable(name, isCut, render) {
  const shown = element(name, ...render(!isCut));
  if (!isCut) return [shown];
  const more = element('p.pager', button('Show all', () => {
    const all = document.createDocumentFragment();
    render(true).forEach((part) => all.append(part));
    shown.replaceChildren(all);
    more.remove();
  }));
  return [shown, more];
}

const cut = (text, isWhole) => (isWhole || text.length <= FIRST_CHARS ? text : `${text.slice(0, FIRST_CHARS)}…`);
const textBlock = (text) => expandable('pre.bytes', text.length > FIRST_CHARS, (isWhole) => [readable(cut(text, isWhole))]);

function hexBlock(all) {
  const render = (isWhole) => [hexDump(isWhole ? all : all.subarray(0, FIRST_HEX_BYTES))];
  return expandable('pre.bytes.hex', all.length > FIRST_HEX_BYTES, render);
}

function diffBlock(old, next) {
  const both = (form) => old[form] !== null && next[form] !== null;
  const form = (version) => (both('text') ? version[both('json') ? 'json' : 'text'] : hexDump(version.bytes));
  const lines = diff(form(old), form(next));
  if (lines.every(({ skipped }) => skipped)) {
    return [element('p.note', old.value === next.value ? 'The value is unchanged.' : 'Only whitespace has changed.')];
  }
  const isCut = lines.length > FIRST_DIFF_LINES || lines.some(({ text }) => text?.length > FIRST_CHARS);
  const row = ({ sign, text, skipped }, isWhole) => {
    if (skipped) return element('span.skipped', `  ⋯ ${plural(skipped, 'unchanged line')}`);
    return element({ '-': 'del', '+': 'ins', ' ': 'div' }[sign], `${sign} ${readable(cut(text, isWhole))}`);
  };
  return expandable('pre.bytes', isCut, (isWhole) => (isWhole ? lines : lines.slice(0, FIRST_DIFF_LINES)).map((one) => row(one, isWhole)));
}

export class Value {
  root = element('section.version', element('p.note', 'Loading'));
  /** The revision on the screen, and whether it counts as the current one. */
  #shown = null;
  /** The form that the user has chosen. */
  #form = null;

  constructor(key, signal) {
    Object.assign(this, { key, signal });
  }

  /** Shows the version of `revision`, or the newest one if that is null. Returns its revision. */
  async update(revision) {
    try {
      const before = revision === null ? null : String(BigInt(revision) + 1n);
      const page = await read('changes', { key: this.key, before, limit: 2 }, this.signal);
      const [found, earlier] = page.revisions;
      const state = `${found?.revision} ${revision}`;
      if (state !== this.#shown) {
        this.root.replaceChildren(...(await this.#render(revision, page, found, earlier)));
        this.#shown = state;
      }
      return found?.revision ?? null;
    } catch (error) {
      if (this.#shown === null) this.root.replaceChildren(element('p.note', error.message));
      return null;
    }
  }

  async #render(revision, page, found, earlier) {
    const title = (text, ...more) => element('div.title', element('h2', text), ...more);
    if (!found) {
      const isCompacted = revision !== null && BigInt(revision) < BigInt(page.oldest_revision);
      const text = isCompacted ? `Revision ${revision} has been compacted.` : 'The key does not exist.';
      return [title('No value'), element('p.note', text)];
    }
    if (found.kind === 'delete') {
      const last = earlier ? [element('p.note', 'Its last value was:'), ...this.#block(await this.#load(earlier.revision))] : [];
      return [title(`Deleted at revision ${found.revision}`), ...last];
    }
    const version = await this.#load(found.revision);
    const body = element('div');
    const tabs = element('div.tabs');
    const forms = {
      Text: () => textBlock(version.text ?? line(version.bytes)),
      JSON: version.json === null ? null : () => textBlock(version.json),
      Hex: () => hexBlock(version.bytes),
      Diff: earlier?.kind === 'put' ? async () => diffBlock(await this.#load(earlier.revision), version) : null,
    };
    const choose = async (name) => {
      for (const tab of tabs.children) tab.setAttribute('aria-pressed', String(tab.textContent === name));
      body.replaceChildren(...(await Promise.resolve(forms[name]()).catch((error) => [element('p.note', error.message)])));
    };
    for (const name of Object.keys(forms)) {
      tabs.append(Object.assign(button(name, () => choose((this.#form = name))), { disabled: !forms[name] }));
    }
    const natural = version.json !== null ? 'JSON' : version.text !== null ? 'Text' : 'Hex';
    await choose([this.#form, revision !== null && 'Diff', natural].find((name) => forms[name]));
    return [title(revision === null ? 'Current value' : `Value at revision ${found.revision}`, tabs), facts(version, found.revision), body];
  }

  #block(version) {
    return version.text === null ? hexBlock(version.bytes) : textBlock(version.json ?? version.text);
  }

  async #load(revision) {
    const version = await read('value', { key: this.key, revision }, this.signal);
    version.bytes = fromBase64(version.value);
    version.text = utf8(version.bytes);
    version.json = version.text === null ? null : formatJson(version.text);
    return version;
  }
}
