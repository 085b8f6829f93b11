// Uses the web console as an operator does. run.sh starts the cluster:  browser.js CLUSTER_DIR BIN_DIR [SCREENSHOT_DIR]
'use strict';

const assert = require('node:assert/strict');
const { execFileSync } = require('node:child_process');
const fs = require('node:fs');
const path = require('node:path');
const { chromium } = require('playwright-core');

const [cluster, bin, screenshots] = process.argv.slice(2);
const MARKUP = '<img src="/injected" onerror="window.injected = 1">\n<script>window.injected = 1</script> &amp; é';
const FAILURE_SHOWN_MS = 2000;
const JSON_BODY = '{"order":12345678901234567890,"city":"杭州","items":[{"note":"<b>"}]}';
const ZONE = 'Asia/Shanghai';
const ADMIN = { username: 'admin', password: process.env.MQADMIN_SECRET_KEY };
const READER = { username: 'reader', password: 'a-secret-of-the-reader' };

const nodeFile = (node, name) => fs.readFileSync(path.join(cluster, node, name), 'utf8');
const address = (node, port) => nodeFile(node, 'config.toml').match(`${port}_listen = "(.*)"`)[1];
const consoleOf = (node) => `https://${address(node, 'admin')}`;
const kill = (node) => process.kill(Number(nodeFile(node, 'pid').split(' ')[0]), 'SIGKILL');

function admin(command, input) {
  const args = ['-n', ['n1', 'n2', 'n3'].map((node) => address(node, 'api')).join(','), '--json', ...command.split(' ')];
  return execFileSync(path.join(bin, 'mqadmin'), args, { input, encoding: 'utf8', timeout: 60000 });
}

const section = (page, name) => page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name }).click();
const press = (page, name) => page.getByRole('button', { name, exact: true }).click();
const follow = (page, name) => page.locator('main').getByRole('link', { name, exact: true }).first().click();
const row = (page, ...texts) => texts.reduce((rows, hasText) => rows.filter({ hasText }), page.getByRole('row'));
const receiveOne = (options) => JSON.parse(admin(`receive -t orders -g billing --max 1 --wait 20s${options}`));
const notice = (page, hasText) => page.locator('main').getByRole('status').filter({ hasText }).waitFor();
const tile = (page, hasText) => page.locator('.tiles div', { hasText }).locator('dd');
const field = (page, name) => page.locator(`[name="${name}"]`);
const listed = (kind, name) => JSON.parse(admin(`${kind} list`)).filter((copy) => copy[kind] === name);
const lag = () => JSON.parse(admin('consumerProgress -g billing')).lag;
const lines = (prefix, count) => Array.from({ length: count }, (_, index) => `${prefix}-${index}`);
const local = (ms) => new Date(ms).toLocaleString('sv', { timeZone: ZONE });
const fillTime = (page, name, ms) => field(page, name).fill(local(ms).replace(' ', 'T').replace(/:00$/, ''));

/** Returns a whole second that separates the messages sent before the call from those sent after it. */
async function nextSecond() {
  const time = Math.ceil((Date.now() + 1) / 1000) * 1000;
  while (Date.now() <= time) await new Promise((resolve) => setTimeout(resolve, 20));
  return time;
}

/** Runs the search in the form, and returns the sorted bodies on all its pages. */
async function search(page) {
  const bodies = [];
  await page.waitForLoadState();
  for (let next = page.getByRole('button', { name: 'Search' }); await next.count(); next = page.locator('[rel="next"]')) {
    await Promise.all([page.waitForEvent('load'), next.click()]);
    bodies.push(...(await page.locator('.preview').allTextContents()));
  }
  return bodies.sort();
}

async function deleteByName(page, kind, name) {
  await follow(page, 'Delete');
  await page.getByLabel('To confirm').fill('another');
  await press(page, `Delete ${kind}`);
  await page.getByRole('alert').filter({ hasText: 'nothing was deleted' }).waitFor();
  await screenshot(page, `delete-${kind}`);
  await page.getByLabel('To confirm').fill(name);
  await press(page, `Delete ${kind}`);
  await notice(page, 'Deleted.');
}

async function screenshot(page, name) {
  if (screenshots) await page.screenshot({ path: path.join(screenshots, `${name}.png`), fullPage: true });
}

let messageId;
let incident;

/** Each step continues on the page that the one before has left. */
const steps = {
  async 'shows every Raft group'(page) {
    await page.goto(consoleOf('b1'));
    await page.locator('tbody', { hasText: 'Healthy' }).nth(3).waitFor();
    assert.equal(await page.locator('tr[data-node]').count(), 12);
  },

  async 'creates a topic, after keeping the input of a rejected one'(page) {
    await section(page, 'Topics');
    await page.getByText('No topics yet').waitFor();
    await follow(page, 'Create topic');
    await page.getByLabel('Name', { exact: true }).fill('<b>"orders');
    await page.getByLabel('Queues').fill('2');
    await press(page, 'Create topic');
    await page.getByRole('alert').waitFor();
    assert.equal(await page.getByLabel('Name', { exact: true }).inputValue(), '<b>"orders');
    await page.getByLabel('Name', { exact: true }).fill('orders');
    await page.keyboard.press('Enter');
    await notice(page, 'Created.');
    assert.equal(await page.getByRole('link', { name: /^Queue \d/ }).count(), 6);
  },

  async 'sends a message'(page) {
    await follow(page, 'Send a message');
    await page.getByLabel('Body').fill(MARKUP);
    await page.getByLabel('Keys').fill('order-17');
    await page.getByLabel('Properties').fill('note=<i>urgent</i>');
    await press(page, 'Send');
    messageId = await page.locator('main').getByRole('status').getByRole('link').textContent();
  },

  async 'finds it by keyboard, and shows its markup as text'(page) {
    await section(page, 'Messages');
    await page.getByText('Choose a topic').waitFor();
    await page.keyboard.press('/');
    await page.keyboard.type('orders');
    await page.getByLabel('Value').fill('order-17');
    await page.keyboard.press('Enter');
    await follow(page, messageId);
    await page.waitForResponse((response) => response.request().resourceType() === 'fetch');
    assert.equal(await page.locator('#body').textContent(), MARKUP);
    await row(page, 'note', '<i>urgent</i>').waitFor();
    assert.equal(await page.locator('main :is(img, script, i)').count(), 0);
    assert.equal(await page.evaluate(() => window.injected), undefined);
  },

  async 'explains it while it becomes a dead letter'(page) {
    admin('group create -g billing --max-attempts 1');
    await page.getByLabel('Explain for consumer group').fill('billing');
    await press(page, 'Explain');
    await row(page, 'billing', /no consumer|waiting/).waitFor();
    assert.equal(receiveOne(' --no-ack --invisible 200ms').body, MARKUP);
    await row(page, 'billing', 'dead lettered').waitFor();
  },

  async 'redrives it'(page) {
    await section(page, 'Dead letters');
    await follow(page, 'billing');
    await row(page, messageId, 'orders', 'order-17').waitFor();
    await press(page, 'Redrive');
    await page.getByText('Redrove 1 message.').waitFor();
    await page.getByText('No pending dead letters').waitFor();
    assert.equal(receiveOne('').body, MARKUP);
  },

  async 'updates the lag and its chart, and keeps typed text'(page) {
    await section(page, 'Consumer groups');
    await page.getByLabel('Filter groups').fill('half typed');
    // Some go to broker groups from which the consumer group has never received.
    admin('send -t orders', 'message\n'.repeat(30));
    await row(page, 'billing').locator('td.strong', { hasText: /^30$/ }).waitFor();
    await page.locator('figcaption', { hasText: 'billing 30' }).waitFor();
    assert.match(await page.locator('.plot path.line').getAttribute('d'), /^M.*L/);
    assert.equal(await page.evaluate(() => document.activeElement.value), 'half typed');
  },

  async 'searches by local time, content and key, in pages'(page) {
    const bodies = lines('during', 40).sort();
    incident = await nextSecond();
    admin('send -t orders --key batch', bodies.join('\n'));
    const end = await nextSecond();
    admin('send -t orders --key batch', JSON_BODY);
    await section(page, 'Messages');
    await field(page, 'topic').fill('orders');
    await page.getByLabel('Value').fill('batch');
    assert.deepEqual(await search(page), [...bodies, JSON_BODY]);
    await page.getByLabel('Value').fill('');
    await fillTime(page, 'from', incident);
    await fillTime(page, 'before', end);
    assert.deepEqual(await search(page), bodies);
    await screenshot(page, 'second-page');
    await page.getByLabel('Contains').fill('ring-3');
    assert.deepEqual(await search(page), bodies.filter((body) => body.includes('ring-3')));
    const time = page.locator('td time').first();
    assert.equal(await time.textContent(), local(await time.getAttribute('datetime')));
  },

  async 'formats JSON without changing a value'(page) {
    await field(page, 'before').fill('');
    await page.getByLabel('Contains').fill('杭州');
    assert.deepEqual(await search(page), [JSON_BODY]);
    await page.locator('a.id').click();
    assert.match(await page.locator('#body').textContent(), /^{\n {2}"order": 12345678901234567890,\n/);
    await screenshot(page, 'json');
    await follow(page, 'Show as sent');
    await page.getByText('Format as JSON').waitFor();
    assert.equal(await page.locator('#body').textContent(), JSON_BODY);
  },

  async 'skips the backlog that the preview showed, and no later message'(page) {
    await follow(page, 'billing');
    await follow(page, 'Reset offsets');
    await field(page, 'to').selectOption('end');
    await press(page, 'Preview');
    assert.equal(await tile(page, 'Skipped').textContent(), '71');
    admin('send -t orders', lines('late', 6).join('\n'));
    assert.equal(lag(), 77);
    await press(page, 'Reset offsets');
    await notice(page, 'The offsets were reset.');
    assert.equal(lag(), 6);
  },

  async 'rewinds to a local time'(page) {
    await follow(page, 'Reset offsets');
    await field(page, 'to').selectOption('end');
    await press(page, 'Preview');
    await tile(page, 'Skipped').waitFor();
    await page.waitForLoadState();
    await field(page, 'to').first().selectOption('time');
    assert.equal(await page.getByRole('button', { name: 'Reset offsets' }).count(), 0);
    await fillTime(page, 'time', incident);
    await press(page, 'Preview');
    assert.equal(await tile(page, 'Delivered again').textContent(), '41');
    await screenshot(page, 'reset');
    await press(page, 'Reset offsets');
    await notice(page, 'The offsets were reset.');
    const received = admin('receive -t orders -g billing --max 47 --wait 20s').trim().split('\n');
    assert.deepEqual(received.map((line) => JSON.parse(line).body).sort(), [...lines('during', 40), ...lines('late', 6), JSON_BODY].sort());
  },

  async 'does not skip what was rewound after the preview'(page) {
    const other = await open(page.context().browser());
    for (const [tab, to] of [[page, 'end'], [other, 'oldest']]) await tab.goto(`${consoleOf('b1')}/consumer/reset?group=billing&topic=orders&to=${to}`);
    await press(other, 'Reset offsets');
    await notice(other, 'The offsets were reset.');
    await other.context().close();
    await press(page, 'Reset offsets');
    await page.getByRole('alert').filter({ hasText: 'out of date' }).waitFor();
    await press(page, 'Reset offsets');
    await notice(page, 'The offsets were reset.');
  },

  async 'creates, edits and deletes a consumer group'(page) {
    await section(page, 'Consumer groups');
    await follow(page, 'Create group');
    await field(page, 'group').fill('audit');
    await page.getByLabel('in order').check();
    await press(page, 'Create group');
    await follow(page, 'Edit');
    await page.getByLabel('Retry pauses').fill('2s, 1m');
    await screenshot(page, 'edit-group');
    // Saving must not undo this.
    admin('group create -g audit --max-attempts 5');
    await press(page, 'Save');
    await notice(page, 'Saved.');
    const settings = listed('group', 'audit').map((copy) => [copy.ordered, copy.max_attempts, copy.retry_pauses_ms]);
    assert.deepEqual(settings, Array(3).fill([true, 5, [2000, 60000]]));
    await follow(page, 'Edit');
    await field(page, 'ordered').selectOption('false');
    await press(page, 'Save');
    await page.getByRole('alert').filter({ hasText: 'lose their order' }).waitFor();
    await page.getByLabel('Allow reordering').check();
    await press(page, 'Save');
    await notice(page, 'Saved.');
    assert.ok(listed('group', 'audit').every((copy) => !copy.ordered));
    await deleteByName(page, 'group', 'audit');
    assert.deepEqual(listed('group', 'audit'), []);
  },

  async 'sorts topics and shows their rates'(page) {
    admin('topic create -t archive');
    await section(page, 'Topics');
    for (const [order, first] of [['descending', 'orders'], ['ascending', 'archive']]) {
      await follow(page, 'Stored messages');
      await page.locator(`[aria-sort="${order}"]`).waitFor();
      assert.equal(await page.locator('tbody th').first().textContent(), first);
    }
    const rate = row(page, 'archive').locator('td').nth(5);
    await rate.filter({ hasText: /^0$/ }).waitFor();
    admin('send -t archive', 'message\n'.repeat(50));
    await rate.filter({ hasText: /[1-9]/ }).waitFor();
  },

  async 'edits and deletes a topic'(page) {
    await follow(page, 'archive');
    await follow(page, 'Edit');
    await page.getByLabel('Write queues').fill('2');
    await page.getByLabel('Access').selectOption('Read only');
    await press(page, 'Save');
    await notice(page, 'Saved.');
    await screenshot(page, 'topic');
    assert.deepEqual(listed('topic', 'archive').map((copy) => [copy.queues, copy.write_queues, copy.permission]), Array(3).fill([8, 2, 4]));
    await deleteByName(page, 'topic', 'archive');
    assert.deepEqual(listed('topic', 'archive'), []);
  },

  async 'creates a user, who is offered only what its rules allow'(page) {
    await section(page, 'Users');
    await follow(page, 'Create user');
    await field(page, 'user').fill(READER.username);
    await page.getByLabel('Password').fill(READER.password);
    await press(page, 'Create user');
    await follow(page, 'Add rule');
    await page.getByLabel('Resource').fill('topic:orders');
    await page.getByLabel('Sub', { exact: true }).check();
    await screenshot(page, 'rule');
    await press(page, 'Save rule');
    await row(page, 'Topic:orders', 'Allow', 'Sub').waitFor();
    const reader = await open(page.context().browser(), { httpCredentials: READER });
    const url = `${consoleOf('b2')}/topic?topic=orders`;
    // run.sh limits the wait for the broker's copy of the rules.
    while (!(await reader.request.get(url)).ok()) await reader.waitForTimeout(200);
    await reader.goto(url);
    assert.deepEqual(await reader.locator('.actions a').allTextContents(), ['Browse messages']);
    await reader.context().close();
  },

  async 'changes and removes its rule, disables it and deletes it'(page) {
    const user = () => JSON.parse(admin('listUser -f reader'))[0];
    await follow(page, 'Change');
    await page.getByLabel('Decision').selectOption('Deny');
    await page.getByLabel('Replace the rule').check();
    await press(page, 'Save rule');
    await row(page, 'Topic:orders', 'Deny', 'Sub').waitFor();
    await follow(page, 'Remove');
    await page.getByLabel('Remove the rule').check();
    await press(page, 'Remove rule');
    await follow(page, 'Edit');
    await page.getByLabel('Status').selectOption('Disabled');
    await field(page, 'confirm').check();
    await press(page, 'Save');
    await notice(page, 'Saved.');
    assert.deepEqual(user(), { user: 'reader', type: 'Normal', status: 'disable', rules: [] });
    await deleteByName(page, 'user', 'reader');
    assert.equal(user(), undefined);
  },

  async 'changes a setting on all brokers'(page) {
    await section(page, 'Settings');
    await row(page, 'retention.file_reserved_s').getByRole('link').click();
    await page.getByLabel('Value').fill('7d');
    await page.getByLabel('deletes messages').check();
    await press(page, 'Save');
    await notice(page, 'Saved.');
    do await page.goto(`${consoleOf('b2')}/settings`);
    while (!(await row(page, 'retention.file_reserved_s', '604800').count()));
  },

  async 'works without JavaScript'(page) {
    const plain = await open(page.context().browser(), { javaScriptEnabled: false });
    await plain.goto(`${consoleOf('b2')}/topics`);
    await follow(plain, 'orders');
    await row(plain, 'billing').waitFor();
    await plain.context().close();
  },

  async 'switches the theme'(page) {
    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await press(page, 'Theme: auto');
    await press(page, 'Theme: light');
    await page.reload();
    assert.notEqual(await background(), light);
    await press(page, 'Theme: dark');
  },

  async 'shows a killed leader, and then its successor'(page) {
    const members = page.locator('tbody[data-group="broker-a"] tr');
    const leaders = members.filter({ has: page.getByText('Leader', { exact: true }) });
    await section(page, 'Cluster');
    const leader = await leaders.getAttribute('data-node');
    await page.goto(consoleOf(leader === 'b1' ? 'b2' : 'b1'));
    // Just after an update is the worst moment.
    await page.waitForResponse((response) => response.request().resourceType() === 'fetch');
    const killed = Date.now();
    kill(leader);
    const isShown = (node) =>
      document.querySelector(`[data-group="broker-a"] [data-node="${node}"]`).textContent.includes('Unreachable') && Date.now();
    const elapsed = (await (await page.waitForFunction(isShown, leader, { polling: 20 })).jsonValue()) - killed;
    console.log(`the killed leader showed after ${elapsed} ms`);
    if (process.env.MQ_SPEED_BOUNDS === '1') assert.ok(elapsed <= FAILURE_SHOWN_MS);
    assert.notEqual(await leaders.getAttribute('data-node'), leader);
  },

  async 'says when its own broker is gone'(page) {
    kill(['b1', 'b2'].find((node) => page.url().startsWith(consoleOf(node))));
    await page.getByText('Not up to date').waitFor();
  },
};

const problems = [];

/** Opens a page that records script errors, policy violations and requests that leave its origin. */
async function open(browser, options) {
  // The browser does not know the cluster's CA.
  const login = { ignoreHTTPSErrors: true, httpCredentials: ADMIN };
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, colorScheme: 'light', timezoneId: ZONE, ...login, ...options });
  const consoles = ['b1', 'b2'].map(consoleOf);
  page.setDefaultTimeout(90000);
  page.on('pageerror', (error) => problems.push(error.message));
  page.on('console', (message) => message.text().includes('Content Security Policy') && problems.push(message.text()));
  page.on('request', (request) => {
    const url = new URL(request.url());
    const allowed = request.isNavigationRequest() ? consoles : [new URL(page.url()).origin];
    if (!allowed.includes(url.origin) || url.pathname === '/injected') problems.push(`requested ${url}`);
  });
  return page;
}

async function main() {
  const args = ['--disable-gpu', '--disable-quic', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'];
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
  try {
    const page = await open(browser);
    for (const [index, [name, step]] of Object.entries(steps).entries()) {
      await step(page).catch(async (error) => {
        console.log(`not ok: ${name}\n${page.url()}\n${await page.locator('body').innerText()}`);
        throw error;
      });
      assert.deepEqual(problems, []);
      await screenshot(page, index + 1);
      console.log(`ok: ${name}`);
    }
  } finally {
    await browser.close();
  }
}

main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
