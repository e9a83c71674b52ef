// Recognises and decodes the values that a Kubernetes API server stores.

import { fromBase64, line, preview } from './bytes.js';
import { Tree, Undecodable, fieldAt, isBytes } from './protobuf.js';

const MAGIC = 'k8s\0';
/** A value's type is within this many bytes, as in a preview. */
const HEAD_BYTES = 80;

const head = (bytes) => String.fromCharCode(...bytes.subarray(0, HEAD_BYTES));

/** Kubernetes also writes the metadata fields that are unset. */
function plain(tree, name, value) {
  if (value.length !== 0) tree.scalar(name, value);
}

function flag(tree, name, value) {
  tree.scalar(name, isBytes(value) ? value : value !== 0n);
}

/** Returns the values of a message that has exactly the fields 1 and 2. */
function pair(tree, value) {
  const fields = tree.parse(value);
  const isPair = fields?.length === 2 && fields[0].number === 1 && fields[1].number === 2;
  return isPair ? fields.map((field) => field.value) : [];
}

function time(tree, name, value) {
  const [seconds, nanoseconds] = pair(tree, value);
  const text = nanoseconds === 0n && !isBytes(seconds) && new Date(1000 * Number(seconds)).toJSON();
  if (text) tree.print(`${name}: ${text.replace('.000', '')}`);
  else tree.guess(name, value);
}

function mapEntry(tree, name, value) {
  const [key, text] = pair(tree, value);
  if (isBytes(key)) tree.scalar(`${name}[${line(key)}]`, text);
  else tree.guess(name, value);
}

const inline = (schema) => (tree, _name, value) => tree.message(value, schema);

// The field numbers are those of k8s.io/apimachinery.
const TYPE_META = { 1: ['apiVersion', plain], 2: ['kind', plain] };

const OWNER_REFERENCE = {
  1: ['kind', plain],
  3: ['name', plain],
  4: ['uid', plain],
  5: ['apiVersion', plain],
  6: ['controller', flag],
  7: ['blockOwnerDeletion', flag],
};

const MANAGED_FIELDS = {
  1: ['manager', plain],
  2: ['operation', plain],
  3: ['apiVersion', plain],
  4: ['time', time],
  6: ['fieldsType', plain],
  7: ['fieldsV1', inline({ 1: ['fieldsV1', plain] })],
  8: ['subresource', plain],
};

const OBJECT_META = {
  1: ['name', plain],
  2: ['generateName', plain],
  3: ['namespace', plain],
  4: ['selfLink', plain],
  5: ['uid', plain],
  6: ['resourceVersion', plain],
  7: ['generation', plain],
  8: ['creationTimestamp', time],
  9: ['deletionTimestamp', time],
  10: ['deletionGracePeriodSeconds', plain],
  11: ['labels', mapEntry],
  12: ['annotations', mapEntry],
  13: ['ownerReferences', OWNER_REFERENCE],
  14: ['finalizers', plain],
  15: ['clusterName', plain],
  17: ['managedFields', MANAGED_FIELDS],
};

const ENVELOPE = {
  1: ['typeMeta', inline(TYPE_META)],
  2: ['raw', inline({ 1: ['metadata', OBJECT_META] })],
  3: ['contentEncoding', plain],
  4: ['contentType', plain],
};

export const isProtobuf = (bytes) => head(bytes).startsWith(MAGIC);

/** Returns a protobuf object as text, or null if the value is anything else, malformed, or too complex. */
export function decode(bytes) {
  if (!isProtobuf(bytes)) return null;
  const tree = new Tree();
  try {
    tree.message(bytes.subarray(MAGIC.length), ENVELOPE);
  } catch (error) {
    if (error instanceof Undecodable) return null;
    throw error;
  }
  return String(tree) || null;
}

/** Removes `metadata.managedFields`, as kubectl does, from the result of `decode` or `formatJson`. */
export function withoutManagedFields(text) {
  let section = '';
  let indentation = null;
  const isKept = (row) => {
    if (indentation !== null && row.startsWith(indentation) && ' ]'.includes(row[indentation.length])) return false;
    if (/^(\w| {2}")/.test(row)) section = row;
    const start = /^(metadata| {2}"metadata"):/.test(section) && /^( {2}managedFields| {4}"managedFields"):/.test(row);
    indentation = start ? /^ +/.exec(row)[0] : null;
    return !start;
  };
  return text.split('\n').filter(isKept).join('\n');
}

/** Returns the `apiVersion` and `kind` at the start of a protobuf or JSON object, or null. */
export function typeOf(bytes) {
  if (!isProtobuf(bytes)) return /^\{"kind":"(?<kind>\w+)","apiVersion":"(?<apiVersion>[\w./-]+)"/.exec(head(bytes))?.groups ?? null;
  const meta = fieldAt(bytes.subarray(0, HEAD_BYTES), MAGIC.length);
  const [apiVersion, kind] = pair(new Tree(), meta?.value);
  return isBytes(apiVersion) && isBytes(kind) ? { apiVersion: line(apiVersion), kind: line(kind) } : null;
}

/** Returns the label of a value that the API server has encrypted, or null. */
export function encryption(bytes) {
  const found = /^k8s:enc:(\w+:\w+:[\w.-]+(?=:))?/.exec(head(bytes));
  return found && `Encrypted by Kubernetes${found[1] ? ` (${found[1]})` : ''}`;
}

/** The key identifies a Secret in any storage format, and the type identifies a copy under another key. */
export function isSecret(key, bytes) {
  if (encryption(bytes)) return false;
  return /(^|\/)secrets\/[^/]+\/[^/]+$/.test(line(key)) || typeOf(bytes)?.kind === 'Secret';
}

/** Describes any value in a list. */
export function summary(key, value) {
  const start = fromBase64(value.start);
  if (isSecret(key, start)) return 'Secret (hidden)';
  const type = typeOf(start);
  return type ? `${type.kind} (${type.apiVersion})` : (encryption(start) ?? preview(value));
}
