// Builds the elements of the page. Keys and values only ever become text nodes.

import { toUrl } from './bytes.js';

/** `name` is a tag with optional classes, as in `p.note`. Strings among the children become text. */
export function element(name, ...children) {
  const [tag, ...classes] = name.split('.');
  const created = document.createElement(tag);
  created.classList.add(...classes);
  created.append(...children.filter((child) => child != null));
  return created;
}

export function button(text, onclick) {
  return Object.assign(element('button', text), { type: 'button', onclick });
}

/** Encodes the parameters of a view or a request. Leaves out those that are null. */
export function parameters(values) {
  const given = Object.entries(values).filter(([, value]) => value != null);
  return given.map(([name, value]) => `${name}=${value instanceof Uint8Array ? toUrl(value) : value}`).join('&');
}

/** Links to a view of this page. */
export function link(name, view, ...children) {
  return Object.assign(element(name, ...children), { href: `#${parameters(view)}` });
}

/** The number of characters after which a list cuts a key. */
const MOST_KEY_CHARS = 200;

export const shortened = (text) => (text.length > MOST_KEY_CHARS ? `${text.slice(0, MOST_KEY_CHARS)}…` : text);

const WITHOUT_USER = { expire: '(expiry)', write: '(anonymous)', revoke: '(anonymous)' };

/** When and by whom a revision was written, as `kvctl history` shows it. */
export const stampText = ({ time, user, trigger }) => `${time ?? 'unknown time'} by ${user ?? WITHOUT_USER[trigger] ?? 'unknown user'}`;
