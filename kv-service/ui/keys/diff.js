// Compares two texts line by line.

/** The unchanged lines that stay around a change. */
const CONTEXT = 3;
/** With a larger table, the changed part counts as replaced. */
const MOST_CELLS = 1_000_000;

/** Returns the lines of a longest common subsequence with the sign ' ', and the others with '-' and '+'. */
function align(old, next) {
  const removed = (text) => ({ sign: '-', text });
  const added = (text) => ({ sign: '+', text });
  if (old.length * next.length > MOST_CELLS) return [...old.map(removed), ...next.map(added)];
  const width = next.length + 1;
  const common = new Uint32Array((old.length + 1) * width);
  for (let i = old.length - 1; i >= 0; i -= 1) {
    for (let j = next.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      common[at] = old[i] === next[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const lines = [];
  let i = 0;
  let j = 0;
  while (i < old.length && j < next.length) {
    if (old[i] === next[j]) {
      lines.push({ sign: ' ', text: old[i++] });
      j += 1;
    } else if (common[(i + 1) * width + j] >= common[i * width + j + 1]) {
      lines.push(removed(old[i++]));
    } else {
      lines.push(added(next[j++]));
    }
  }
  return [...lines, ...old.slice(i).map(removed), ...next.slice(j).map(added)];
}

/** Returns the changed lines with their context. An item with `skipped` stands for that many unchanged lines. */
export function diff(oldText, nextText) {
  const [old, next] = [oldText, nextText].map((text) => (text === '' ? [] : text.split('\n')));
  const most = Math.min(old.length, next.length);
  let head = 0;
  while (head < most && old[head] === next[head]) head += 1;
  let tail = 0;
  while (tail < most - head && old.at(-1 - tail) === next.at(-1 - tail)) tail += 1;
  const unchanged = (text) => ({ sign: ' ', text });
  const lines = [
    ...old.slice(0, head).map(unchanged),
    ...align(old.slice(head, old.length - tail), next.slice(head, next.length - tail)),
    ...old.slice(old.length - tail).map(unchanged),
  ];
  const shown = [];
  lines.forEach((one, at) => {
    const isNear = lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(({ sign }) => sign !== ' ');
    if (isNear) shown.push(one);
    else if (shown.at(-1)?.skipped) shown.at(-1).skipped += 1;
    else shown.push({ skipped: 1 });
  });
  return shown;
}
