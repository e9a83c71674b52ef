// Offers the command that undoes a revision, bound to the cluster that has listed the revision.

import { read } from './api.js';
import { fromBase64, line } from './bytes.js';
import { button, element } from './dom.js';
import { typeOf } from './kubernetes.js';

const DEFAULT_PREFIX = '/registry';
/** Matches only characters that need no quotes in a shell. */
const NAMESPACE_KEY = /^(?<prefix>(?:\/[\w.:@+=-]+)*)\/namespaces\/(?<name>[a-z0-9][a-z0-9-]*)$/;

async function copy(code, pressed) {
  getSelection().selectAllChildren(code);
  // Without TLS, browsers have the Clipboard API only on localhost.
  const written = await navigator.clipboard?.writeText(code.textContent).then(() => true, () => false);
  pressed.textContent = written || document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C';
}

/** Returns the options that select the Kubernetes namespace that a revision has deleted, or null. */
async function namespaceOptions(found, signal) {
  if (found.kind !== 'delete' || found.count !== 1) return null;
  const key = fromBase64(found.first[0].key);
  const { prefix, name } = NAMESPACE_KEY.exec(line(key))?.groups ?? {};
  if (!name) return null;
  if (prefix === DEFAULT_PREFIX) return `--namespace ${name}`;
  // The key could also belong to another application, or to a pod in a namespace called `namespaces`.
  const page = await read('changes', { key, before: found.revision, limit: 1 }, signal);
  const last = page.revisions[0]?.first[0].value;
  const isNamespace = last && typeOf(fromBase64(last.start))?.kind === 'Namespace';
  return isNamespace ? `--namespace ${name} --etcd-prefix ${prefix || '/'}` : null;
}

/** Browsers would break a line between the hyphens of a flag and its name. */
function shellText(text) {
  return element('code.bytes', ...text.split(/(--[a-z-]{1,20})/).map((part, at) => (at % 2 ? element('span.flag', part) : part)));
}

function connectionAdvice(origin) {
  const flags = [
    origin.needs_tls && '--tls-ca FILE',
    origin.needs_certificate && '--tls-cert FILE --tls-key FILE',
    origin.needs_password && '--user NAME',
  ].filter(Boolean);
  if (flags.length === 0) return null;
  const etcd = origin.needs_tls ? [' With etcd’s certificates, also add ', shellText('--tls-verify-host'), '.'] : [];
  return element('p.note', 'Add ', shellText(flags.join(' ')), ' after kvctl.', ...etcd);
}

async function contents(found, origin, signal) {
  const namespace = await namespaceOptions(found, signal);
  const options = namespace ?? found.undo.replace(/^kvctl undo /, '');
  const code = shellText(`kvctl -e ${origin.endpoint} undo --cluster-id ${origin.cluster_id} ${options}`);
  return [
    element('p.command', code, button('Copy', (event) => copy(code, event.target))),
    namespace && element('p.note', 'Undoes the last deletion of this namespace, with all its objects.'),
    options.endsWith('--as-of now') && element('p.note', 'Also reverts all later writes to this object.'),
    connectionAdvice(origin),
  ].filter(Boolean);
}

/** Returns the button and the panel for the row of a revision. `origin` comes from the same page as the revision. */
export function undoControls(found, origin, signal) {
  if (!found.undo || !origin) return [];
  const panel = Object.assign(element('div.undo'), { hidden: true });
  const toggle = async () => {
    panel.hidden = !panel.hidden;
    if (panel.hidden) return;
    panel.replaceChildren(...(await contents(found, origin, signal).catch((error) => [element('p.note', error.message)])));
  };
  const isLarge = found.count > 1 || NAMESPACE_KEY.test(line(fromBase64(found.prefix)));
  if (found.kind !== 'put' && isLarge) toggle();
  return [button('Undo…', toggle), panel];
}
