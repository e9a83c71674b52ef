// Formats numbers, sizes and times for the page.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });
const tenths = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
export const UNKNOWN = '–';

export const number = (value) => (value == null ? UNKNOWN : (value < 1e10 ? whole : compact).format(value));
export const list = (nodes, type) => new Intl.ListFormat('en', { type }).format(nodes.map((node) => node.name));
export const plural = (count, word) => `${number(count)} ${word}${count === 1 ? '' : 's'}`;

/** Writes a value with a suitable unit. Each unit is `step` times the previous one. */
function withUnit(value, step, units) {
  if (value == null) return UNKNOWN;
  let at = 0;
  for (; value >= step && at < units.length - 1; at += 1) value /= step;
  return `${(value < 10 ? tenths : whole).format(value)} ${units[at]}`;
}

export const duration = (ms) => withUnit(ms == null ? null : 1000 * ms, 1000, ['µs', 'ms', 's']);
export const bytes = (value) => withUnit(value, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB']);
export const rate = (value) => (value == null ? UNKNOWN : `${(value < 1e5 ? whole : compact).format(value)}/s`);

export function age(ms) {
  const units = { day: 86400, hour: 3600, minute: 60, second: 1 };
  const [unit, size] = Object.entries(units).find(([, size]) => ms >= 1000 * size) ?? ['second', 1];
  return plural(Math.floor(ms / 1000 / size), unit);
}

/** Parses a duration from the settings of a node, such as `1s 500ms`, into milliseconds. */
export function milliseconds(text) {
  const units = { ms: 1, s: 1000, m: 60_000, h: 3_600_000 };
  const parts = [...text.matchAll(/(\d+)([a-z]+)/g)];
  return parts.reduce((total, [, count, unit]) => total + count * (units[unit] ?? 0), 0);
}
