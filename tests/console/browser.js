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

const nodeFile = (node, name) => fs.readFileSync(path.join(cluster, node, name), 'utf8');
const address = (node, port) => nodeFile(node, 'config.toml').match(`${port}_listen = "(.*)"`)[1];
const consoleOf = (node) => `http://${address(node, 'admin')}`;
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

let messageId;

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
    await page.getByText('Created topic orders').waitFor();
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
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, colorScheme: 'light', ...options });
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
      if (screenshots) await page.screenshot({ path: path.join(screenshots, `${index + 1}.png`), fullPage: true });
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
