// Shows one version of a key as text, JSON, a Kubernetes object or hex, or its difference from the version before.

import { age, bytes, number, plural } from '../texts.js';
import { read } from './api.js';
import { formatJson, fromBase64, hexDump, line, readable, utf8 } from './bytes.js';
import { diff } from './diff.js';
import { button, element, stampText } from './dom.js';
import { decode, encryption, isProtobuf, isSecret, withoutManagedFields } from './kubernetes.js';

/** Longer values appear after a click, because the browser needs seconds to lay them out. */
const FIRST_CHARS = 20_000;
const FIRST_HEX_BYTES = 4096;
const FIRST_DIFF_LINES = 500;

const fact = (name, text) => element('div', element('dt', name), element('dd', text));

function facts(version, found) {
  const ttl = version.lease_ttl_ms === null ? 'ended' : `TTL ${age(version.lease_ttl_ms)}`;
  return element(
    'dl.facts',
    fact('Size', bytes(version.bytes.length)),
    fact('Modified', `revision ${found.revision}`),
    fact('Written', stampText(found)),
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

/** Shows a button that replaces itself and `first` with the result of `render`. */
function onRequest(first, label, render) {
  const box = element('div', ...first, element('p.pager', button(label, () => box.replaceChildren(...render()))));
  return [box];
}

function objectBlock(text) {
  const brief = withoutManagedFields(text);
  return brief === text ? textBlock(text) : onRequest(textBlock(brief), 'Show managedFields', () => textBlock(text));
}

/** The ways to show a version. Those that do not apply are null. */
function formsOf({ bytes: all, text, json, object }) {
  return {
    Text: () => textBlock(text ?? line(all)),
    ...(object === null ? { JSON: json === null ? null : () => textBlock(json) } : { Object: () => objectBlock(object) }),
    Hex: () => hexBlock(all),
  };
}

function naturalForm({ text, json, object }) {
  if (object !== null) return 'Object';
  if (json !== null) return 'JSON';
  return text === null ? 'Hex' : 'Text';
}

/** Explains why a Kubernetes value appears as hex. */
function remarks(version) {
  const label = encryption(version.bytes);
  if (label) return [element('p.note', `${label}. Only the API server can read this value.`)];
  if (version.object !== null || !isProtobuf(version.bytes)) return [];
  return [element('p.note', 'This Kubernetes object is malformed, or too large or too deeply nested to decode.')];
}

function diffBlock(old, next) {
  if (old.value === next.value) return [element('p.note', 'The value is unchanged.')];
  const form = ['object', 'json', 'text'].find((name) => old[name] !== null && next[name] !== null);
  const whole = [old, next].map((version) => (form ? version[form] : hexDump(version.bytes)));
  if (whole[0] === whole[1]) return [element('p.note', `Only ${form === 'object' ? 'the encoding' : 'whitespace'} has changed.`)];
  const brief = form === 'object' || form === 'json' ? whole.map(withoutManagedFields) : whole;
  if (brief[0] === brief[1] || brief.every((text, at) => text === whole[at])) return changedLines(...whole);
  return onRequest(changedLines(...brief), 'Show managedFields', () => changedLines(...whole));
}

function changedLines(old, next) {
  const lines = diff(old, next);
  const isCut = lines.length > FIRST_DIFF_LINES || lines.some(({ text }) => text?.length > FIRST_CHARS);
  const row = ({ sign, text, skipped }, isWhole) => {
    if (skipped) return element('span.skipped', `  ⋯ ${plural(skipped, 'unchanged line')}`);
    return element({ '-': 'del', '+': 'ins', ' ': 'div' }[sign], `${sign} ${readable(cut(text, isWhole))}`);
  };
  return expandable('pre.bytes', isCut, (isWhole) => (isWhole ? lines : lines.slice(0, FIRST_DIFF_LINES)).map((one) => row(one, isWhole)));
}

export class Value {
  root = element('section.version', element('p.note.loading', 'Loading'));
  /** The revision on the screen. */
  #shown = null;
  /** The form that the user has chosen. */
  #form = null;
  /** Whether the user has asked to see the Secret on the screen. */
  #isRevealed = false;

  /** Shows the version of `revision`, or the newest one if that is null. */
  constructor({ key, revision }, signal) {
    Object.assign(this, { key, revision, signal });
  }

  /** Returns the page that it has read, which starts with the revision on the screen. */
  async update() {
    const before = this.revision === null ? null : String(BigInt(this.revision) + 1n);
    const page = await read('changes', { key: this.key, before, limit: 2 }, this.signal);
    const [found, earlier] = page.revisions;
    const state = found?.revision ?? 'none';
    if (state !== this.#shown) {
      this.#isRevealed = false;
      this.root.replaceChildren(...(await this.#render(this.revision, page, found, earlier)));
      this.#shown = state;
    }
    return page;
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
      return [title(`Deleted at revision ${found.revision}`), element('p.note.stamp', stampText(found)), ...last];
    }
    const version = await this.#load(found.revision);
    const body = element('div');
    const tabs = element('div.tabs');
    const forms = { ...formsOf(version), Diff: earlier?.kind === 'put' ? (old) => diffBlock(old, version) : null };
    const render = async (name) => {
      const old = name === 'Diff' ? await this.#load(earlier.revision) : version;
      return this.#masked([old, version], () => [...remarks(version), ...forms[name](old)]);
    };
    const choose = async (name) => {
      for (const tab of tabs.children) tab.setAttribute('aria-pressed', String(tab.textContent === name));
      body.replaceChildren(...(await render(name).catch((error) => [element('p.note', error.message)])));
    };
    for (const name of Object.keys(forms)) {
      tabs.append(Object.assign(button(name, () => choose((this.#form = name))), { disabled: !forms[name] }));
    }
    await choose([this.#form, revision !== null && 'Diff', naturalForm(version)].find((name) => forms[name]));
    return [title(revision === null ? 'Current value' : `Value at revision ${found.revision}`, tabs), facts(version, found), body];
  }

  #block(version) {
    return this.#masked([version], () => [...remarks(version), ...formsOf(version)[naturalForm(version)]()]);
  }

  /** Keeps all of a Secret out of the document, because annotations can repeat its data. */
  #masked(versions, render) {
    if (this.#isRevealed || !versions.some((version) => isSecret(this.key, version.bytes))) return render();
    return onRequest([element('p.note', 'This Secret is hidden.')], 'Show Secret', () => {
      this.#isRevealed = true;
      return render();
    });
  }

  async #load(revision) {
    const version = await read('value', { key: this.key, revision }, this.signal);
    version.bytes = fromBase64(version.value);
    version.object = decode(version.bytes);
    version.text = isProtobuf(version.bytes) || encryption(version.bytes) ? null : utf8(version.bytes);
    version.json = version.text === null ? null : formatJson(version.text);
    return version;
  }
}
