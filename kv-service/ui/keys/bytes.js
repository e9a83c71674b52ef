// Converts keys and values, which are any bytes, to and from text.

const strict = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();

/** The characters that are invisible, or that reorder or end a line. */
const SPECIAL = /[\0-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]/g;
const HEX_ROW = 16;

export const SLASH = 0x2f;

const hex = (byte) => byte.toString(16).padStart(2, '0');
const escaped = (bytes) => Array.from(bytes, (byte) => `\\x${hex(byte)}`).join('');

export function fromBase64(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < binary.length; at += 1) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

/** Returns null unless the bytes are UTF-8. */
export function utf8(bytes) {
  try {
    return strict.decode(bytes);
  } catch {
    return null;
  }
}

/** Returns the text of the first character, or null if the bytes do not start with one. */
function firstCharacter(bytes) {
  const length = bytes[0] < 0x80 ? 1 : Math.clz32(~(bytes[0] << 24));
  return { length, text: length > 0 ? utf8(bytes.subarray(0, length)) : null };
}

/** Shows bytes on one line, with `\xNN` for each byte that is not visible text. `fromLine` reverses it. */
export function line(bytes) {
  const visible = (text) => text.replaceAll('\\', '\\\\').replace(SPECIAL, (found) => escaped(encoder.encode(found)));
  const whole = utf8(bytes);
  if (whole !== null) return visible(whole);
  let shown = '';
  for (let at = 0; at < bytes.length; ) {
    const { length, text } = firstCharacter(bytes.subarray(at));
    shown += text === null ? escaped([bytes[at]]) : visible(text);
    at += text === null ? 1 : length;
  }
  return shown;
}

/** Decodes the matches of `pattern`, whose group has two hexadecimal digits, or else stands for a backslash. */
function decode(text, pattern) {
  const bytes = text.split(pattern).flatMap((part, at) => {
    if (at % 2 === 0) return [...encoder.encode(part)];
    return part === undefined ? [0x5c] : [parseInt(part, 16)];
  });
  return Uint8Array.from(bytes);
}

export const fromLine = (text) => decode(text, /\\\\|\\x([0-9a-f]{2})/i);
export const fromUrl = (text) => decode(text, /%([0-9a-f]{2})/i);

export function toUrl(bytes) {
  const encode = (byte) => (/[\w./~-]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `%${hex(byte)}`);
  return Array.from(bytes, encode).join('');
}

/** Escapes the special characters of a text, except for line ends and tabs. */
export const readable = (text) => text.replace(SPECIAL, (found) => ('\n\t'.includes(found) ? found : escaped(encoder.encode(found))));

/** Shows the start of a value, which can end within a character. */
export function preview({ start, bytes }) {
  const first = fromBase64(start);
  if (first.length === bytes) return line(first);
  const whole = [0, 1, 2, 3].map((cut) => first.subarray(0, first.length - cut)).find((part) => utf8(part) !== null);
  return `${line(whole ?? first)}…`;
}

export function hexDump(bytes) {
  const rows = [];
  for (let at = 0; at < bytes.length; at += HEX_ROW) {
    const row = bytes.subarray(at, at + HEX_ROW);
    const text = Array.from(row, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '.')).join('');
    rows.push(`${at.toString(16).padStart(6, '0')}  ${Array.from(row, hex).join(' ').padEnd(3 * HEX_ROW)} ${text}`);
  }
  return rows.join('\n');
}

/** Deeper levels get no further indentation, so that the result stays small. */
const MOST_INDENTED = 32;

/**
 * Indents a JSON object or array, or returns null for any other text. Keeps each token as it is, because JavaScript would
 * round long numbers, and drop repeated fields.
 */
export function formatJson(text) {
  try {
    if (!/^\s*[[{]/.test(text)) return null;
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newLine = (step) => `\n${'  '.repeat(Math.min((depth += step), MOST_INDENTED))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === '{' || token === '[') return token + newLine(1);
    if (token === '}' || token === ']') return newLine(-1) + token;
    if (token === ',') return token + newLine(0);
    if (token === ':') return ': ';
    return token.trim();
  });
}
