// Keeps a page up to date by fetching it again, shows times in the local zone, and adds the theme switch and a keyboard shortcut.
// Every page works without this file.
'use strict';

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 10000;
const THEMES = ['auto', 'light', 'dark'];

/**
 * Formats an instant as a local date and time, without the zone.
 * @param {Date} date
 */
function localTime(date) {
  return new Date(date.getTime() - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

/**
 * Converts the times in a page from UTC, in which the broker writes and reads them.
 * @param {Element} root
 */
function localize(root) {
  for (const time of root.querySelectorAll('time')) time.textContent = localTime(new Date(time.dateTime)).replace('T', ' ');
  for (const zone of root.querySelectorAll('.zone')) zone.textContent = Intl.DateTimeFormat().resolvedOptions().timeZone;
  for (const input of root.querySelectorAll('[type="datetime-local"][value]')) {
    input.setAttribute('value', localTime(new Date(`${input.getAttribute('value')}Z`)));
  }
}

/** Makes `node` equal to `next` with few changes, so that focus, selection and typed text survive. */
function morph(node, next) {
  if (node.isEqualNode(next)) return;
  // A row with another key is replaced, or a focused button would come to act on another message.
  if (node.nodeName !== next.nodeName || node.dataset?.key !== next.dataset?.key) {
    node.replaceWith(next);
  } else if (node.nodeType !== Node.ELEMENT_NODE) {
    node.nodeValue = next.nodeValue;
  } else {
    for (const name of node.getAttributeNames()) {
      if (name !== 'open' && !next.hasAttribute(name)) node.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) {
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    const [children, wanted] = [[...node.childNodes], [...next.childNodes]];
    wanted.forEach((child, index) => (children[index] ? morph(children[index], child) : node.append(child)));
    children.slice(wanted.length).forEach((child) => child.remove());
  }
}

function showStale(reason) {
  const notice = document.getElementById('stale');
  const text = reason ? `Not up to date: ${reason}. Retrying…` : '';
  if (notice.textContent !== text) notice.textContent = text;
  notice.hidden = !reason;
}

async function refresh(main) {
  // `location.href` may hold credentials, which `fetch` rejects.
  const url = location.origin + location.pathname + location.search;
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  const isPage = response.headers.get('content-type')?.startsWith('text/html');
  const next = isPage ? new DOMParser().parseFromString(text, 'text/html').querySelector('main') : null;
  if (response.status >= 500) {
    // The last good content stays, unless there never was any.
    const reason = next?.querySelector('#problem')?.textContent ?? text.trim();
    showStale(main.querySelector('#problem') ? '' : reason);
  } else if (next) {
    localize(next);
    morph(main, next);
    showStale('');
  } else {
    location.reload();
  }
}

async function keepLive(main, button) {
  let paused = false;
  button.hidden = false;
  button.title = 'Pause or resume the updates';
  button.addEventListener('click', () => {
    paused = !paused;
    button.textContent = paused ? 'Paused' : 'Live';
    button.classList.toggle('paused', paused);
  });
  let started = performance.now();
  while ('live' in main.dataset) {
    await new Promise((resolve) => setTimeout(resolve, started + INTERVAL_MS - performance.now()));
    started = performance.now();
    if (!paused && !document.hidden) await refresh(main).catch(() => showStale('this broker does not respond'));
  }
  button.hidden = true;
}

function storedTheme(theme) {
  try {
    if (theme) localStorage.setItem('theme', theme);
    return localStorage.getItem('theme');
  } catch {
    return theme; // The browser may forbid storage.
  }
}

function offerThemes(button) {
  const root = document.documentElement;
  const label = () => (button.textContent = `Theme: ${root.dataset.theme}`);
  button.hidden = false;
  label();
  button.addEventListener('click', () => {
    root.dataset.theme = storedTheme(THEMES[(THEMES.indexOf(root.dataset.theme) + 1) % THEMES.length]);
    label();
  });
}

// Before the first paint.
document.documentElement.dataset.theme = storedTheme() ?? THEMES[0];

document.addEventListener('DOMContentLoaded', () => {
  localize(document.body);
  offerThemes(document.getElementById('theme'));
  keepLive(document.querySelector('main'), document.getElementById('pause'));
});

document.addEventListener('formdata', ({ target, formData }) => {
  for (const { name, value } of target.querySelectorAll('[type="datetime-local"]')) {
    if (value) formData.set(name, new Date(value).toISOString());
  }
}, true);

// A preview's button applies the previewed target, so it must not stay below a form that shows another.
document.addEventListener('input', () => {
  const card = document.querySelector('form.inline[action="/consumer/reset"]')?.closest('.card');
  while (card?.nextElementSibling) card.nextElementSibling.remove();
});

document.addEventListener('keydown', (event) => {
  const search = document.querySelector('[aria-keyshortcuts="/"]');
  if (event.key === '/' && search && !event.target.matches('input, textarea, select')) {
    event.preventDefault();
    search.select();
    search.focus();
  } else if (event.key === 'Escape') {
    document.querySelector('details[open]')?.removeAttribute('open');
  }
});
