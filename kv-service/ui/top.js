// Shows what fills the store, and which clients cause the load. Keys and names come from clients, so this
// script puts them into the page only as text.

import { request } from './request.js';
import { UNKNOWN, age, bytes, number, plural, rate } from './texts.js';

/** The time between an answer and the next request, in milliseconds. */
const POLL_PAUSE = 2000;
/** The time limit of a request, in milliseconds. The node may have to read all keys. */
const POLL_TIMEOUT = 60000;

const text = (title, show) => ({ title, show: (row) => show(row) ?? UNKNOWN });
const measure = (title, value, format) => ({ title, value, show: (row) => format(value(row)) });
const perSecond = (value) => (value > 0 && value < 10 ? `${Math.max(value, 0.1).toFixed(1)}/s` : rate(value));
const count = (title, field) => measure(title, (row) => row[field].per_second, perSecond);
const traffic = (title) => measure(title, (row) => row.bytes.per_second, (value) => `${bytes(value)}/s`);
const prefix = (title) => ({ ...text(title, (row) => row.prefix), isKey: true });

const SOURCES = [
  text('Address', (row) => row.address),
  text('User', (row) => row.user),
  text('Nodes', (row) => row.nodes.join(', ')),
  prefix('Main prefix'),
  count('Calls', 'calls'),
  count('Writes', 'writes'),
  traffic('Bytes'),
  measure('Watches', (row) => row.watches, number),
];

const TABLES = [
  {
    title: 'Largest prefixes',
    rows: (report) => report.store?.prefixes ?? [],
    columns: [prefix('Prefix'), measure('Bytes', (row) => row.bytes, bytes), measure('Keys', (row) => row.keys, number)],
  },
  {
    title: 'Busiest prefixes',
    rows: (report) => report.prefixes,
    columns: [prefix('Prefix'), count('Writes', 'writes'), traffic('Written'), count('Reads', 'reads')],
  },
  { title: 'Clients', rows: (report) => report.clients, columns: SOURCES, isWide: true },
  { title: 'Connections', rows: (report) => report.connections, columns: SOURCES, isWide: true },
  {
    title: 'Roles',
    rows: (report) => report.roles ?? [],
    isOptional: true,
    columns: [
      text('Role', (row) => row.role),
      measure('Bytes', (row) => row.bytes, bytes),
      text('Limit', (row) => (row.limits.bytes ? bytes(row.limits.bytes) : 'none')),
      text('Write rate limit', (row) => (row.limits.write_rate ? `${bytes(row.limits.write_rate)}/s` : 'none')),
      measure('Leases', (row) => row.leases, number),
    ],
    isWide: true,
  },
];

const tables = document.querySelector('#top-tables');
const note = document.querySelector('#top-note');
/** The last answer of the node. */
let latest = null;
/** The node logs every denial as a security event, so the page asks only once. */
let isDenied = false;

function add(parent, tag, role, properties = {}) {
  const element = parent.appendChild(Object.assign(document.createElement(tag), properties));
  if (role) element.setAttribute('role', role);
  return element;
}

/** Creates a table without rows. A click on a measure sorts the rows by it. */
function create(table) {
  const element = add(tables, 'table', 'table', { className: table.isWide ? 'wide' : '' });
  add(element, 'caption', null, { textContent: table.title });
  const head = add(add(element, 'thead', 'rowgroup'), 'tr', 'row');
  table.body = add(element, 'tbody', 'rowgroup');
  table.order = table.columns.find((column) => column.value);
  for (const column of table.columns) {
    const cell = add(head, 'th', 'columnheader', { scope: 'col', className: column.value ? 'number' : '' });
    const label = add(cell, column.value ? 'button' : 'span', null, { textContent: column.title });
    if (!column.value) continue;
    label.addEventListener('click', () => {
      table.order = column;
      show(table);
    });
  }
  table.headers = [...head.children];
}

/** Creates an optional table when it first has a row. */
function exists(table) {
  if (!table.body && table.rows(latest).length) create(table);
  return Boolean(table.body);
}

function show(table) {
  const { columns, order, body, headers } = table;
  headers.forEach((header, at) => (header.ariaSort = columns[at] === order ? 'descending' : null));
  const rows = [...table.rows(latest)].sort((a, b) => order.value(b) - order.value(a));
  while (body.children.length > rows.length) body.lastElementChild.remove();
  rows.forEach((row, at) => {
    const line = body.children[at] ?? add(body, 'tr', 'row');
    columns.forEach((column, place) => {
      const className = column.value ? 'number' : column.isKey ? 'key' : '';
      const cell = line.children[place] ?? add(line, 'td', 'cell', { className });
      cell.dataset.label = column.title;
      // An unchanged cell keeps its selection, so the operator can copy a prefix.
      if (cell.textContent !== column.show(row)) cell.textContent = column.show(row);
    });
  });
}

function describe({ nodes, store }) {
  const seconds = Math.round(Math.max(1, ...nodes.map((node) => node.seconds ?? 0)));
  return [
    `Rates over the last ${plural(seconds, 'second')}. Each prefix includes those nested under it.`,
    !store && 'This node cannot read the stored keys right now.',
    store?.age_seconds >= 5 && `The stored keys were counted ${age(1000 * store.age_seconds)} ago.`,
    ...nodes.map(({ name, problem }) => problem && `${name} ${problem}.`),
  ].filter(Boolean).join(' ');
}

/** Requests the report. Returns a text for the operator if there is none. */
async function load() {
  const response = await request('/top', AbortSignal.timeout(POLL_TIMEOUT));
  isDenied = response.status === 403;
  if (response.status === 401 || isDenied) return 'Viewing prefixes and clients requires the root role.';
  if (response.status === 404) return 'This node runs an older kvd release without client statistics.';
  if (!response.ok) throw new Error(`the node answers with HTTP status ${response.status}`);
  latest = await response.json();
}

async function poll() {
  // A page in the background does not make the node read its keys again.
  if (!latest || !document.hidden) {
    const problem = await load().catch((error) => {
      console.warn(error);
      return 'Prefix and client statistics are currently unavailable.';
    });
    tables.hidden = Boolean(problem);
    note.textContent = problem ?? describe(latest);
    if (!problem) TABLES.filter(exists).forEach(show);
  }
  if (!isDenied) setTimeout(poll, POLL_PAUSE);
}

tables.hidden = true;
TABLES.filter((table) => !table.isOptional).forEach(create);
poll();
