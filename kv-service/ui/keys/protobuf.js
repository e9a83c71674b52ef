// Prints a protobuf message as an indented tree. Fields without a schema appear by number.
//
// A schema maps field numbers to `[name, type]`. A type is another schema, or a function `(tree, name, value)` that prints
// the field. The input is untrusted, so every string is escaped.

import { formatJson, hexDump, line, readable, utf8 } from './bytes.js';

/** Kubernetes' built-in objects nest about a dozen levels deep. */
const MOST_DEPTH = 32;
/** The limit for parsed fields plus printed lines. */
const MOST_STEPS = 100_000;
/** JSON strings of these lengths are indented, so that a diff shows the changed field. */
const INDENTED_JSON = { from: 80, through: 65_536 };

const VARINT = 0;
const DELIMITED = 2;
const FIXED_BYTES = { 1: 8, 5: 4 };
const MOST_VARINT_BYTES = 10;
const NEWLINE = 0x0a;

/** The value is malformed, or exceeds a limit. */
export class Undecodable extends Error {}

function varint(bytes, start) {
  let value = 0n;
  for (let at = start; at < Math.min(bytes.length, start + MOST_VARINT_BYTES); at += 1) {
    value |= BigInt(bytes[at] & 0x7f) << BigInt(7 * (at - start));
    if (bytes[at] < 0x80) return value < 2n ** 64n ? { value, end: at + 1 } : null;
  }
  return null;
}

/** Returns the field at `start`, or null if it is malformed. Its value is a BigInt or bytes. */
export function fieldAt(bytes, start) {
  const tag = varint(bytes, start);
  if (tag === null || tag.value < 8n || tag.value >= 2n ** 32n) return null;
  const number = Number(tag.value >> 3n);
  const type = Number(tag.value & 7n);
  if (type in FIXED_BYTES) {
    const end = tag.end + FIXED_BYTES[type];
    const value = bytes.subarray(tag.end, end).reduceRight((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
    return end <= bytes.length ? { number, value, end } : null;
  }
  const first = varint(bytes, tag.end);
  if (first === null) return null;
  if (type === VARINT) return { number, value: BigInt.asIntN(64, first.value), end: first.end };
  const end = first.end + Number(first.value);
  return type === DELIMITED && end <= bytes.length ? { number, value: bytes.subarray(first.end, end), end } : null;
}

export const isBytes = (value) => value instanceof Uint8Array;

/** Many words are also valid messages, such as `hi` (13: 105). Real messages nearly always contain control characters. */
function isText(bytes) {
  if (bytes.some((byte) => byte < 0x20 && !'\t\n\r'.includes(String.fromCharCode(byte)))) return false;
  // The exception is a message with only a name, because the tag of field 1 is a newline.
  const name = bytes[0] === NEWLINE ? fieldAt(bytes, 0) : null;
  if (name?.end === bytes.length && name.value.every((byte) => byte > 0x20)) return false;
  return utf8(bytes) !== null;
}

export class Tree {
  #lines = [];
  #depth = 0;
  #steps = 0;

  toString() {
    return this.#lines.join('\n');
  }

  /** Returns the fields of a message, or null if the value is not one. */
  parse(value) {
    if (!isBytes(value)) return null;
    const fields = [];
    for (let at = 0; at < value.length; at = fields.at(-1).end) {
      this.#step();
      const field = fieldAt(value, at);
      if (field === null) return null;
      fields.push(field);
    }
    return fields;
  }

  print(text) {
    this.#step();
    this.#lines.push('  '.repeat(this.#depth) + text);
  }

  /** Prints the fields of a value that must be a message, at the current depth. */
  message(value, schema) {
    const fields = this.parse(value);
    if (fields === null) throw new Undecodable();
    this.#fields(fields, schema);
  }

  /** Prints a value that is not a message. */
  scalar(name, value) {
    if (!isBytes(value)) return this.print(`${name}: ${value}`);
    const text = utf8(value);
    if (text === null) return this.#block(name, hexDump(value));
    const isIndented = text.length >= INDENTED_JSON.from && text.length <= INDENTED_JSON.through;
    const shown = (isIndented && formatJson(text)) || text;
    if (shown.includes('\n')) return this.#block(name, readable(shown));
    return this.print(`${name}: "${line(value)}"`);
  }

  /** Prints a value of unknown type. */
  guess(name, value) {
    const fields = isBytes(value) && !isText(value) ? this.parse(value) : null;
    if (fields === null) this.scalar(name, value);
    else this.#nest(name, () => this.#fields(fields, {}));
  }

  #fields(fields, schema) {
    for (const { number, value } of fields) {
      const [name, type] = schema[number] ?? [];
      if (!type) this.guess(number, value);
      else if (typeof type === 'function') type(this, name, value);
      else this.#nest(name, () => this.message(value, type));
    }
  }

  /** The bar keeps the lines of a string from passing for fields. */
  #block(name, text) {
    this.#nest(name, () => text.split('\n', MOST_STEPS).forEach((row) => this.print(`| ${row}`)));
  }

  #nest(name, printContents) {
    if (this.#depth === MOST_DEPTH) throw new Undecodable();
    this.print(`${name}:`);
    this.#depth += 1;
    printContents();
    this.#depth -= 1;
  }

  #step() {
    this.#steps += 1;
    if (this.#steps > MOST_STEPS) throw new Undecodable();
  }
}
