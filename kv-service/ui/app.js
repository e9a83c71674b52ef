// Shows the status of the cluster. The page requests the status from its node every second, because
// the node can also reach the members that the browser cannot reach.

import { LOGGED_OUT, request } from './request.js';
import { UNKNOWN, age, bytes, duration, list, milliseconds, number, plural, rate } from './texts.js';

/** The time between two requests for the status, in milliseconds. */
const POLL_PAUSE = 1000;
/** The time limit of a poll, in milliseconds. The node answers sooner, even if other members do not. */
const POLL_TIMEOUT = 5000;
/** The time that the charts show, in seconds. */
const HISTORY = 120;
/** The number of polls from which the page computes latencies. A single poll contains too few requests. */
const RECENT = 5;
/** The time within which an election usually ends, in milliseconds. */
const ELECTION = 3000;
/**
 * The limits in milliseconds for the median sync, delays, and the p99 of a stage.
 * Longer times count as slow, as for `kvctl doctor`.
 */
const SLOW = { sync: 20, delay: 20, stage: 20 };
/** A member is behind if it lacks the entries of more seconds than this. */
const BEHIND = 2;
/** A disk is almost full if more than this fraction of it is in use. */
const FULL = 0.95;
/** The most free space that a small store needs, in bytes, however large the disk is. As for `kvctl doctor`. */
const MAX_HEADROOM = 2 ** 30;

// ---------------------------------------------------------------------------------- Durations

const sum = (counts) => counts.reduce((total, count) => total + count, 0);

/** Adds lists of counts. The lists can have different lengths. */
function merge(lists) {
  const merged = [];
  for (const counts of lists) counts.forEach((count, at) => (merged[at] = (merged[at] ?? 0) + count));
  return merged;
}

/**
 * Estimates a quantile in milliseconds, or returns null if nothing was counted. Bucket `i` counts
 * the durations of at most 16·2^i microseconds. The last bucket has no bound.
 */
function quantile(counts, share) {
  const bound = (at) => (at < 0 ? 0 : 0.016 * 2 ** at);
  let rest = sum(counts) * share;
  if (rest === 0) return null;
  const at = counts.findIndex((count) => (rest -= count) <= 0);
  if (at < 0 || at === counts.length - 1) return bound(counts.length - 2);
  return bound(at) + (rest / counts[at]) * (bound(at) - bound(at - 1));
}

/** Computes from the cumulative counts of a node what the node has done since the previous poll. */
class Recorder {
  /** The time since the previous poll in seconds, and the new counts. Null if they are unknown. */
  newest = null;
  polls = [];
  /** The number of polls since the last answer of the node. */
  missed = 0;
  #last = null;

  /** Returns the status to show. If one answer is missing, this is the previous status. */
  add(status) {
    const last = this.#last;
    this.missed = status ? 0 : this.missed + 1;
    if (status) this.#last = status;
    const seconds = status && last ? (status.uptime_ms - last.uptime_ms) / 1000 : 0;
    // The time is negative if the node has restarted. Its counts then start at 0 again.
    const isComparable = seconds > 0 && status.durations && last.durations;
    this.newest = isComparable ? { seconds, counts: since(status.durations, last.durations) } : null;
    this.polls.push(this.newest);
    if (this.polls.length > RECENT) this.polls.shift();
    return this.missed === 1 ? last : status;
  }

  /** The counts of the last polls. */
  recent(kind) {
    return merge(this.polls.map((poll) => poll?.counts[kind] ?? []));
  }

  /** The p99 of the last polls, in milliseconds. */
  p99(kind) {
    return quantile(this.recent(kind), 0.99);
  }

  isStarved() {
    return quantile(this.recent('delay'), 0.9) > SLOW.delay;
  }
}

function since(durations, earlier) {
  const subtract = (counts, before = []) => counts.map((count, at) => Math.max(0, count - (before[at] ?? 0)));
  const kinds = Object.keys(durations);
  return Object.fromEntries(kinds.map((kind) => [kind, subtract(durations[kind], earlier[kind])]));
}

// ---------------------------------------------------------------------------------- Diagnosis

/** The recorders of all nodes, by client address. */
const recorders = new Map();

/** Combines the answers of all nodes. */
function combine(answer) {
  const nodes = answer.members.map(({ name, client_address: address, status }) => {
    if (!recorders.has(address)) recorders.set(address, new Recorder());
    const recorder = recorders.get(address);
    return { name, address, status: recorder.add(status), recorder };
  });
  nodes.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const own = nodes.find((node) => node.name === answer.node);
  const clusterId = (own?.status ?? nodes.find((node) => node.status)?.status)?.cluster_id;
  for (const node of nodes) node.isStranger = Boolean(node.status) && node.status.cluster_id !== clusterId;

  const answering = nodes.filter((node) => node.status && !node.isStranger);
  const newest = (among) =>
    among.reduce((best, node) => (best && best.status.term >= node.status.term ? best : node), undefined);
  const leader = newest(answering.filter((node) => node.status.role === 'leader'));
  const members = (leader ?? newest(answering))?.status.members ?? [];
  for (const node of nodes) node.member = members.find((member) => member.client_address === node.address);
  const voters = nodes.filter((node) => node.member?.voter);
  const missing = voters.filter((node) => !answering.includes(node));
  const spare = voters.length - missing.length - (Math.floor(voters.length / 2) + 1);
  const cluster = { own, clusterId, nodes, answering, leader, voters, missing, spare };
  for (const node of nodes) node.state = stateOf(node, cluster);
  return cluster;
}

/** A problem is a state with a title, and with an action for the operator. */
const state = (level, text, title, action) => ({ level, text, title, action });

/** The leader lists the viewer's roles that are at a limit, although they are no fault of that node. */
const isAboutRole = ({ code }) => code.startsWith('role_');
const explain = (problems) => problems.map(({ message, runbook }) => `${message} (see ${runbook})`).join('\n');

function stateOf(node, cluster) {
  const { name, status, member } = node;
  if (!status) return stateOfSilent(node, cluster);
  if (node.isStranger && status.cluster_id) {
    const action = `Its cluster ID is ${status.cluster_id}. Check its address and data directory.`;
    return state('bad', 'In another cluster', `${name} belongs to another cluster.`, action);
  }
  if (member?.lost_acknowledged) {
    const action = 'The leader is resending them. Check the disk, and replace it if this happens again.';
    return state('bad', 'Lost data', `${name} has lost entries that it had acknowledged.`, action);
  }
  const { free_bytes: free, size_bytes: size } = status.disk;
  if (size && free < Math.max(2 * status.store.bytes, Math.min((1 - FULL) * size, MAX_HEADROOM))) {
    return state('warn', 'Disk almost full', `The disk on ${name} is almost full.`, 'Add disk space.');
  }
  const problems = status.problems.filter((problem) => !isAboutRole(problem));
  if (problems.length) return state('warn', 'Reports a problem', `${name} reports:`, explain(problems));
  if (!cluster.leader) return state('idle', 'Waiting for a leader');
  return stateOfSlow(node, cluster) ?? state('ok', 'Up to date');
}

function stateOfSilent({ name, address, member, recorder }, { own }) {
  const silence = member?.silent_ms ?? Infinity;
  if (silence < ELECTION && recorder.missed >= RECENT) {
    const title = `${name} is reachable from the leader, but not from ${own?.name ?? 'this node'}.`;
    return state('warn', 'Unreachable', title, `Check the connection to its client address ${address}.`);
  }
  const text = silence < ELECTION || silence === Infinity ? 'Down' : `Down for ${age(silence)}`;
  const action = 'Start kvd on that machine, and check the end of its log to see why it stopped.';
  return state('bad', text, `${name} is not responding.`, action);
}

/** The longest acceptable round trip in milliseconds: a pre-vote and a vote must fit into the election timeout. */
const allowedRoundTrip = (status) =>
  Math.max(SLOW.delay, milliseconds(status.shared_settings?.['election-timeout'] ?? '500ms') / 2);

/** The round trip to the farthest voter that the leader needs for a quorum, up to the acceptable one. */
function quorumRoundTrip(status) {
  const peers = status.members.filter((member) => member.voter && member.node_id !== status.node_id);
  const trips = peers.flatMap((member) => member.round_trip_micros ?? []).sort((a, b) => a - b);
  return Math.min((trips[Math.ceil(peers.length / 2) - 1] ?? 0) / 1000, allowedRoundTrip(status));
}

/** Returns the state of a node that is slow or lacks entries, or undefined if it is neither. */
function stateOfSlow({ name, status, member, recorder }, { leader }) {
  const lag = status === leader.status ? 0 : (member?.lag ?? 0);
  if (member?.feeding === 'snapshot') {
    const action = 'It needs log entries that the leader has already compacted.';
    const text = `Receiving snapshot, ${number(lag)} behind`;
    return state('warn', text, `${name} is receiving a snapshot.`, action);
  }
  const written = sum(leader?.recorder.newest?.counts.write ?? []);
  const behind = lag > Math.max(1000, BEHIND * written) ? `, ${number(lag)} behind` : '';
  // A node without CPU time also syncs and answers late.
  if (recorder.isStarved()) {
    const action = 'Give the node more CPU, or move other workloads off its machine.';
    return state('warn', `CPU-starved${behind}`, `${name} is not getting enough CPU time.`, action);
  }
  if (quantile(recorder.recent('sync'), 0.5) > SLOW.sync) {
    const action = 'Check the disk, and whether other processes are competing for it.';
    return state('warn', `Slow disk${behind}`, `The disk on ${name} is slow.`, action);
  }
  if (member?.round_trip_micros > 1000 * allowedRoundTrip(leader.status) && !leader.recorder.isStarved()) {
    const title = `The network between ${leader.name} and ${name} is slow.`;
    return state('warn', `Slow network${behind}`, title, 'Check the connection between the two machines.');
  }
  if (!behind) return;
  const action = 'It is catching up, and its disk and network look healthy.';
  return state('warn', `Catching up${behind}`, `${name} is lagging behind the leader.`, action);
}

/** Returns a problem of the whole cluster, or undefined if there is none. */
function problemOf({ answering, leader }) {
  const index = differentAt(answering);
  if (index) {
    const title = `Their data differs at log index ${number(index)}.`;
    const action = 'Compare the output of `kvctl export --consistency serializable` across nodes before trusting any.';
    return state('bad', 'The members have different data', title, action);
  }
  if (answering.some((node) => node.status.store.lacks_room)) {
    const title = 'The store has reached its quota, or disks are full.';
    const action = 'Reads and deletes still work. Delete keys, add disk space, or increase `--quota` on all nodes.';
    return state('bad', 'Out of space: writes are being rejected', title, action);
  }
  const roles = leader?.status.problems.filter(isAboutRole) ?? [];
  if (roles.length) return state('warn', 'A role is at its limit', 'Writes are being rejected:', explain(roles));
}

/** Returns an index at which two nodes have different hashes of their data, or undefined. */
function differentAt(nodes) {
  const all = nodes.flatMap(({ status: { store } }) => [...(store.checkpoints ?? []), store.state_hash]);
  const hashes = new Map();
  for (const { index, hash } of all.filter((checkpoint) => checkpoint?.hash)) {
    if ((hashes.get(index) ?? hash) !== hash) return index;
    hashes.set(index, hash);
  }
}

let leaderSeenAt = performance.now();

const summary = (level, headline, detail, problems) => ({ level, headline, detail, problems });

/** Returns the summary at the top of the page. */
function summarize(cluster) {
  const { leader, nodes, voters, missing, spare, answering } = cluster;
  const worst = problemOf(cluster);
  const problems = [worst, ...nodes.map((node) => node.state)].filter((problem) => problem?.title);
  if (leader) leaderSeenAt = performance.now();
  if (!voters.length) return summary('warn', 'This node has not joined a cluster yet', '', problems);
  if (spare < 0) return withoutMajority(cluster);
  if (!leader && performance.now() - leaderSeenAt < ELECTION) {
    return summary('warn', 'Leader election in progress', 'Writes resume once a leader is elected.', problems);
  }
  if (!leader) {
    const detail = 'A quorum of voters is up. Check that they can reach each other’s peer addresses.';
    return summary('bad', 'Writes have stopped: no leader', detail, problems);
  }
  const more = missing.length ? ' more' : '';
  const loss = spare > 1 ? `up to ${spare}${more} voters fail` : `one${more} voter fails`;
  const only = voters.length === 1 && 'It is the only voter.';
  const detail = `${leader.name} is the leader. ${only || `Writes ${spare ? 'continue' : 'stop'} if ${loss}.`}`;
  if (worst) return summary(worst.level, worst.text, detail, problems);
  const count = problems.length;
  if (count) return summary('warn', `The cluster is available, with ${plural(count, 'problem')}`, detail, problems);
  const fine = answering.length === 1 ? `${leader.name} is healthy` : `All ${answering.length} members are healthy`;
  return summary('ok', fine, detail, problems);
}

/** Returns the summary for a cluster in which too few voters answer. */
function withoutMajority({ nodes, voters, missing, spare, answering }) {
  const enough = spare === -1 ? list(missing, 'disjunction') : `${-spare} of ${list(missing)}`;
  const restart = 'Use the same flags and data directories as before, and writes will resume.';
  const recover =
    'stop all nodes, then run `kvd recover` on one of them, or `kvd snapshot restore` with a backup.';
  const verb = missing.length === 1 ? 'is' : 'are';
  const detail = `${list(missing)} ${verb} unavailable. A majority of the ${voters.length} voters must be running.`;
  return summary('bad', 'Writes have stopped: no quorum', detail, [
    state('bad', '', `Start kvd on ${enough}.`, restart),
    state('idle', '', 'If quorum is permanently lost,', recover),
    ...nodes.filter((node) => node.status && node.state.title).map((node) => node.state),
  ]);
}

// -------------------------------------------------------------------------------------- Views

const $ = (selector, root = document) => root.querySelector(selector);

/** Writes each value into the element with this `data-field`. */
function write(root, values) {
  for (const [field, value] of Object.entries(values)) {
    const element = $(`[data-field="${field}"]`, root);
    // Screen readers announce a text again if it is replaced by an equal text.
    if (element.textContent !== String(value)) element.textContent = value;
  }
}

/** Keeps one copy of a template for each item in `parent`, and fills it. Each item has a `key`. */
function repeat(parent, template, items, fill) {
  const children = [...parent.children].filter((child) => child.dataset.key);
  const old = new Map(children.map((child) => [child.dataset.key, child]));
  const copy = () => $(`#${template}`).content.firstElementChild.cloneNode(true);
  const elements = items.map(({ key }) => old.get(key) ?? copy());
  if (elements.length !== old.size || elements.some((element) => !element.isConnected)) {
    for (const child of children) child.remove();
    parent.append(...elements);
  }
  items.forEach((item, at) => {
    elements[at].dataset.key = item.key;
    fill(elements[at], item);
  });
}

function showFacts(parent, facts) {
  const items = Object.entries(facts).map(([name, value]) => ({ key: name, name, value }));
  repeat(parent, 'fact', items, (element, { name, value }) => write(element, { name, value }));
}

function showSummary({ level, headline, detail, problems }) {
  $('#summary').dataset.level = level;
  write($('#summary'), { headline, detail });
  document.title = level === 'ok' ? 'kvd' : `${headline} – kvd`;
  const items = problems.map((problem) => ({ ...problem, key: problem.title }));
  repeat($('#problems'), 'problem', items, (element, { level, title, action, address }) => {
    element.dataset.level = level;
    write(element, { title });
    showProse($('.action', element), action);
    showLink($('a', element), address);
  });
}

/** Shows a text in which backquotes surround commands. */
function showProse(element, text) {
  if (element.textContent === text.replaceAll('`', '')) return;
  const code = (command) => Object.assign(document.createElement('code'), { textContent: command });
  element.replaceChildren(...text.split('`').map((part, at) => (at % 2 ? code(part) : part)));
}

/** Links to the page of the node with this client address. */
function showLink(link, address) {
  link.hidden = !address;
  link.href = `${location.protocol}//${address}/ui`;
  link.textContent = address ? `${address}/ui` : '';
}

function showNodes(cluster) {
  const logs = cluster.answering.map((node) => node.status.log);
  const from = Math.min(...logs.map((log) => log.first_index));
  const to = Math.max(...logs.map((log) => log.last_index));
  write($('#nodes thead'), { from: number(from), to: number(to) });
  const items = cluster.nodes.map((node) => ({ ...node, key: node.address }));
  repeat($('#nodes'), 'node', items, (element, node) => showNode(element, node, cluster, { from, to }));
}

function showNode(element, node, { leader }, axis) {
  const { name, status, member, state, recorder } = node;
  element.dataset.node = name;
  element.dataset.level = state.level;
  element.classList.toggle('is-silent', !status);
  const isLeader = Boolean(leader) && status === leader.status;
  const role = member && !member.voter ? 'learner' : (status?.role ?? UNKNOWN);
  const trip = member?.round_trip_micros;
  write(element, {
    name,
    role: status?.role === 'leader' && !isLeader ? 'former leader' : role,
    term: number(status?.term),
    state: state.text,
    'round-trip': duration(trip == null ? null : trip / 1000),
    sync: duration(status ? recorder.p99('sync') : null),
  });
  $('.role', element).classList.toggle('leads', isLeader);
  showPositions($('.positions', element), node, axis);
  if (!$('.more', element).hidden) showMore($('.more', element), node);
}

/** Draws the positions of a node's log. For a silent node, only the leader knows the last entry. */
function showPositions(element, { status, member, isStranger }, { from, to }) {
  const place = (index) => Math.min(100, Math.max(0, (100 * (index - from)) / (to - from || 1)));
  const log = isStranger ? null : status?.log;
  const last = log?.last_index ?? (isStranger ? 0 : (member?.match_index ?? 0));
  const ends = { applied: log?.applied_index ?? 0, committed: log?.commit_index ?? 0, appended: last };
  for (const [part, end] of Object.entries(ends)) {
    $(`.${part}`, element).style.left = `${place(log?.first_index ?? 0)}%`;
    $(`.${part}`, element).style.right = `${100 - place(end)}%`;
  }
  $('.snapshot', element).hidden = !log || log.snapshot_index < from;
  $('.snapshot', element).style.left = `${place(log?.snapshot_index ?? 0)}%`;
  const label = log
    ? `Entries ${number(log.first_index)} to ${number(last)}, applied up to ${number(log.applied_index)}`
    : `Last known entry: ${number(last || null)}`;
  element.setAttribute('aria-label', label);
}

function showMore(element, { address, status, member }) {
  const log = status?.log;
  showFacts($('dl', element), {
    'First entry': number(log?.first_index),
    Snapshot: number(log?.snapshot_index),
    Applied: number(log?.applied_index),
    Committed: number(log?.commit_index),
    'Last entry': number(log?.last_index ?? member?.match_index),
    'Replication lag': number(status?.role === 'leader' ? null : member?.lag),
    'Peer address': status?.peer_address ?? member?.peer_address ?? UNKNOWN,
    'Node ID': status?.node_id ?? member?.node_id ?? UNKNOWN,
    'Cluster ID': status?.cluster_id ?? UNKNOWN,
  });
  showLink($('a', element), address);
}

function showStore({ leader, answering }) {
  const store = (leader ?? answering[0])?.status.store;
  showFacts($('#store'), {
    Keys: number(store?.keys),
    Revision: number(store?.revision),
    'Keys and values': bytes(store?.bytes),
    History: bytes(store?.history_bytes),
    Leases: number(store?.leases),
    Sessions: number(store?.sessions),
    Watches: number(answering.reduce((total, node) => total + node.status.store.watches, 0)),
  });
}

function showMachines({ nodes }) {
  const items = nodes.filter((node) => node.status).map((node) => ({ ...node, key: node.address }));
  repeat($('#machines tbody'), 'machine', items, (element, { name, status, status: { store, disk } }) => {
    write(element, { name, uptime: age(status.uptime_ms), version: status.program_version || UNKNOWN });
    showMeter(element, 'store', store.bytes + store.history_bytes, store.quota);
    showMeter(element, 'memory', status.memory_bytes, status.memory_limit_bytes);
    showMeter(element, 'disk', disk.size_bytes - disk.free_bytes, disk.size_bytes);
  });
}

/** Shows how much is in use. Without a limit, there is no bar. */
function showMeter(element, field, used, limit) {
  write(element, { [field]: limit ? `${bytes(used)} of ${bytes(limit)}` : bytes(used || null) });
  const bar = $(`[data-meter="${field}"] .bar`, element);
  bar.hidden = !limit;
  bar.dataset.level = used / limit > FULL ? 'bad' : used / limit > 0.8 ? 'warn' : '';
  bar.firstElementChild.style.width = `${Math.min(100, (100 * used) / (limit || 1))}%`;
}

// ------------------------------------------------------------------------------------- Charts

const CHARTS = [
  { key: 'throughput', title: 'Throughput', format: rate, series: ['Writes', 'Reads'] },
  { key: 'write', title: 'Write latency', format: duration, series: ['p99', 'p50'] },
  { key: 'read', title: 'Read latency', format: duration, series: ['p99', 'p50'] },
];

/** One point for each poll: the time in seconds, and the two values of each chart. */
let points = [];
/** The time before now that the user examines, in seconds, or null. */
let cursor = null;

/** Adds a point. Every write passes the leader, but each node serves reads. */
function measure({ leader, answering }) {
  const polls = answering.map((node) => node.recorder.newest).filter(Boolean);
  const perSecond = (poll, kind) => sum(poll.counts[kind]) / poll.seconds;
  const latency = (counts) => [quantile(counts, 0.99), quantile(counts, 0.5)];
  const writing = leader?.recorder.newest;
  const writes = writing ? perSecond(writing, 'write') : leader ? null : 0;
  const reads = polls.length ? sum(polls.map((poll) => perSecond(poll, 'read'))) : null;
  const at = performance.now() / 1000;
  points.push({
    at,
    throughput: [writes, reads],
    write: latency(leader?.recorder.recent('write') ?? []),
    read: latency(merge(answering.map((node) => node.recorder.recent('read')))),
  });
  points = points.filter((point) => at - point.at <= HISTORY);
}

function showCharts() {
  const now = points.at(-1)?.at ?? 0;
  const distance = (point) => Math.abs(now - point.at - cursor);
  const chosen = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
  repeat($('#charts'), 'chart', CHARTS, (element, { key, title, format, series }) => {
    const top = roundUp(Math.max(...points.flatMap((point) => point[key])));
    const x = (point) => (HISTORY - now + point.at).toFixed(2);
    ['first', 'second'].forEach((place, which) => {
      const draw = (point, at) => {
        const value = point[key][which];
        if (value == null) return '';
        const to = `${x(point)} ${(100 - (100 * value) / top).toFixed(2)}`;
        return points[at - 1]?.[key][which] == null ? `M${to}h0` : `L${to}`;
      };
      $(`path.${place}`, element).setAttribute('d', points.map(draw).join(''));
      write(element, { [`${place}-name`]: series[which], [place]: format(chosen[key][which]) });
    });
    $('path.cursor', element).setAttribute('d', cursor == null ? '' : `M${x(chosen)} 0V100`);
    const ago = cursor == null ? '' : `${Math.round(now - chosen.at)} s ago`;
    write(element, { title, top: format(top), cursor: ago });
    $('.plot', element).setAttribute('aria-label', `${title}, last 2 minutes`);
  });
}

/** Rounds up to 1, 2 or 5 times a power of 10. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value || 1));
  return power * [1, 2, 5, 10].find((step) => step * power >= value);
}

/** Moves the cursor of all charts, or removes it if `seconds` is null. */
function moveCursor(plot, seconds) {
  cursor = seconds == null ? null : Math.min(HISTORY, Math.max(0, seconds));
  showCharts();
  if (cursor == null) return;
  const text = (field) => $(`[data-field="${field}"]`, plot.parentElement).textContent;
  const values = ['first', 'second'].map((series) => `${text(`${series}-name`)} ${text(series)}`);
  plot.setAttribute('aria-valuenow', -Math.round(cursor));
  plot.setAttribute('aria-valuetext', `${text('cursor')}: ${values.join(', ')}`);
}

/** The user moves the cursor with the pointer or with the keyboard. */
function listenToCharts() {
  const charts = $('#charts');
  const keys = { ArrowLeft: 1, ArrowRight: -1, PageUp: 10, PageDown: -10, Home: HISTORY, End: -HISTORY };
  charts.addEventListener('pointermove', ({ target, clientX }) => {
    const plot = target.closest('.plot');
    const box = plot?.getBoundingClientRect();
    moveCursor(plot, plot ? ((box.right - clientX) / box.width) * HISTORY : null);
  });
  charts.addEventListener('pointerleave', () => moveCursor(null, null));
  charts.addEventListener('focusout', () => moveCursor(null, null));
  charts.addEventListener('keydown', (event) => {
    const plot = event.target.closest('.plot');
    if (!plot || !keys[event.key]) return;
    event.preventDefault();
    moveCursor(plot, (cursor ?? 0) + keys[event.key]);
  });
}

/** The stages of a write on the leader, and why a stage takes long. */
const STAGES = [
  { key: 'queue', name: 'Queue', reason: () => 'The leader is not getting enough CPU time.' },
  { key: 'disk', name: 'Leader’s disk', reason: (leader) => `fsync is slow on ${leader}.` },
  { key: 'quorum', name: 'Quorum', reason: () => 'The network or the other voters’ disks are slow.' },
  { key: 'apply', name: 'Apply', reason: (leader) => `${leader} is slow to apply writes to its store.` },
];

function showStages({ leader }) {
  const stages = STAGES.map((stage) => ({ ...stage, time: leader?.recorder.p99(stage.key) ?? null }));
  const slowest = stages.reduce((best, stage) => (stage.time > best.time ? stage : best));
  repeat($('#stages dl'), 'stage', stages, (element, { key, name, time }) => {
    write(element, { name, time: duration(time) });
    element.classList.toggle('slowest', key === slowest.key && time != null);
    $('.bar i', element).hidden = time == null;
    $('.bar i', element).style.width = `${(100 * time) / (slowest.time || 1)}%`;
  });
  // The histogram can overstate the round trip of the quorum stage by a factor of two.
  const limit = (key) => SLOW.stage + (key === 'quorum' && leader ? 2 * quorumRoundTrip(leader.status) : 0);
  const [slow] = stages.filter(({ key, time }) => time > limit(key)).sort((a, b) => b.time - a.time);
  const hint = slow ? slow.reason(leader.name) : 'No stage is slow.';
  write($('#stages'), { hint: slowest.time == null ? `No writes in the last ${RECENT} seconds.` : hint });
}

// --------------------------------------------------------------------------------------- Polls

/** The last answer: when it arrived, and the state of the cluster. */
let latest = null;

function show(cluster) {
  $('#data').hidden = false;
  const id = cluster.clusterId;
  const link = `Live from ${cluster.own?.name ?? 'this node'}`;
  write(document, { 'cluster-id': id ? `Cluster ${id.slice(0, 8)}` : '', link });
  showSummary(summarize(cluster));
  showNodes(cluster);
  measure(cluster);
  showCharts();
  showStages(cluster);
  showStore(cluster);
  showMachines(cluster);
}

/** Reports that the node of this page does not answer, and links to the pages of other nodes. */
function showSilence(duration) {
  write(document, { link: latest ? `No response for ${age(duration)}` : 'No response' });
  const { own, answering = [] } = latest?.cluster ?? {};
  const link = ({ name, address }) => ({ ...state('idle', '', `Status page on ${name}:`, ''), address });
  const detail = `Retrying every second.${latest ? ' Showing the last known status.' : ''}`;
  const others = answering.filter((node) => node !== own).map(link);
  showSummary(summary('bad', `${own?.name ?? 'The node'} is unreachable from this browser`, detail, others));
}

async function poll() {
  const began = performance.now();
  let response = null;
  try {
    response = await request('/ui/cluster', AbortSignal.timeout(POLL_TIMEOUT));
    if (!response.ok) throw new Error(`the node answers with HTTP status ${response.status}`);
    latest = { cluster: combine(await response.json()), at: performance.now() };
    show(latest.cluster);
  } catch (error) {
    console.warn(error);
  }
  const silence = performance.now() - (latest?.at ?? -Infinity);
  const isSilent = silence > 2 * POLL_PAUSE;
  if (isSilent) showSilence(silence);
  if ([401, 403].includes(response?.status)) showSummary(summary('bad', 'Access denied', LOGGED_OUT, []));
  document.body.classList.toggle('is-stale', isSilent);
  setTimeout(poll, Math.max(0, began + POLL_PAUSE - performance.now()));
}

$('#nodes').addEventListener('click', (event) => {
  const button = event.target.closest('button');
  if (!button) return;
  const row = button.closest('tbody');
  const more = $('.more', row);
  more.hidden = !more.hidden;
  button.setAttribute('aria-expanded', String(!more.hidden));
  const node = latest.cluster.nodes.find(({ address }) => address === row.dataset.key);
  showMore(more, node);
});
listenToCharts();
poll();
