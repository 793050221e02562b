// Somebody before the page: `node visit.mjs API FOLDER`. Pictures go into the folder; `main.rs` grants the wishes.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { createInterface } from 'node:readline';
import puppeteer from 'puppeteer-core';

// As long as scenarios wait for anything on a busy host.
const PATIENCE_MS = 300000;
const DESK = { width: 1180, height: 760 };
const PHONE = { width: 390, height: 844, deviceScaleFactor: 2 };

const [api, folder] = process.argv.slice(2);
const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const mishaps = [];
const figures = [];

async function wish(what) {
  console.log(`wish: ${what}`);
  const { value, done } = await answers.next();
  assert(!done, `no answer to the wish for ${what}`);
  return value;
}

// The wire between browser and machine: it counts what passes, with TLS and all, and can be cut.
const wire = { bytes: 0, isCut: false, sockets: new Set() };
const relay = net.createServer({ noDelay: true }, (browser) => {
  if (wire.isCut) return browser.destroy();
  const [host, port] = api.split(':');
  const machine = net.connect({ host, port, noDelay: true });
  for (const [from, to] of [[browser, machine], [machine, browser]]) {
    wire.sockets.add(from);
    from.on('data', (data) => (wire.bytes += data.length)).on('error', () => {}).pipe(to);
    from.on('close', () => wire.sockets.delete(from) && to.destroy());
  }
});
await once(relay.listen(0, '127.0.0.1'), 'listening');
const origin = `https://127.0.0.1:${relay.address().port}`;

const profile = mkdtempSync(`${tmpdir()}/podium-page-`);
const browser = await puppeteer.launch({
  executablePath: '/usr/bin/chromium',
  // By a pipe, so that it ends with this program, however that does.
  pipe: true,
  userDataDir: profile,
  acceptInsecureCerts: true,
  timeout: PATIENCE_MS,
  protocolTimeout: 2 * PATIENCE_MS,
  defaultViewport: DESK,
  args: ['--disable-gpu', '--no-proxy-server', ...(process.getuid() === 0 ? ['--no-sandbox'] : [])],
});
const page = await browser.newPage();
page.setDefaultTimeout(PATIENCE_MS);
page.on('pageerror', (error) => mishaps.push(error.message));
page.on('console', (said) => /Content Security|Trusted/.test(said.text()) && mishaps.push(said.text()));
const requests = { all: [], open: new Set() };
page.on('request', (it) => requests.all.push(it.url()) && requests.open.add(it));
for (const end of ['requestfinished', 'requestfailed']) page.on(end, (it) => requests.open.delete(it));

const textOf = (selector) => page.$$eval(selector, (all) => all.map((it) => it.innerText));
const follow = (selector) => page.waitForSelector(selector).then(() => page.$eval(selector, (it) => it.focus())).then(() => page.keyboard.press('Enter'));

async function until(what, holds) {
  for (const end = Date.now() + PATIENCE_MS; !(await holds()); await new Promise((wake) => setTimeout(wake, 250))) {
    assert(Date.now() < end, `waited in vain for ${what}`);
    assert.deepEqual(mishaps, []);
  }
}
const sees = (selector, pattern) => until(`${pattern} in ${selector}`, async () => (await textOf(selector)).some((it) => pattern.test(it)));

async function picture(name, viewport = DESK, scheme = 'light') {
  await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: scheme }, { name: 'prefers-reduced-motion', value: 'reduce' }]);
  await page.setViewport(viewport);
  assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is wider than its screen`);
  await page.screenshot({ path: `${folder}/page-${name}.png`, fullPage: viewport === DESK });
  await page.setViewport(DESK);
}

async function open(link) {
  await page.goto('about:blank');
  await page.goto(`${origin}/page/${new URL(link).hash}`);
}

async function cost(what) {
  const before = [requests.all.length, wire.bytes];
  const [ticks, kibibytes] = (await wish('the cost')).split(' ').map(Number);
  assert(ticks >= 0 && kibibytes > 0, 'the cost is no number');
  figures.push(`| ${what} | ${requests.all.length - before[0]} | ${wire.bytes - before[1]} | ${ticks * 10} ms | ${(kibibytes / 1024).toFixed(1)} MiB |`);
}

async function aStrangerIsAskedToSignIn() {
  const sizes = [];
  const weigh = (it) => it.url().includes('/page/') && sizes.push(it.buffer().then((whole) => [whole.length, Number(it.headers()['content-length'])]));
  page.on('response', weigh);
  await page.goto(`${origin}/`);
  await sees('h1', /Sign in/);
  page.off('response', weigh);
  const [whole, packed] = (await Promise.all(sizes)).reduce((sum, it) => [sum[0] + it[0], sum[1] + it[1]]);
  console.log(`figure: The page is ${sizes.length} files of ${whole} bytes, which are sent as ${packed}.\nfigure: `);
  await page.type('#token', 'a.b.c\n');
  await sees('[role=alert]', /does not know this token/);
}

async function signingOutForgetsThePass() {
  await follow('footer button');
  await page.goto(`${origin}/`);
  await sees('h1', /Sign in/);
}

async function aTokenOfOneNamespaceSeesThatAndIsStoredNowhere() {
  await page.$eval('#token', (field, token) => (field.value = token), await wish('a token'));
  await follow('#token');
  await sees('.verdict', /pods ready in shop/);
  await follow('nav a[href="#/pods"]');
  await sees('tbody', /till/);
  assert.doesNotMatch((await textOf('main'))[0], /probe/);
  await until('no view of machines', async () => !(await textOf('nav a')).includes('Machines'));
  assert.equal(await page.evaluate(() => sessionStorage.length + localStorage.length + document.cookie.length), 0);
}

async function aLinkEndsWithItsPerson() {
  await open(await wish('a link of anna'));
  await sees('footer', /anna, until/);
  await sees('.verdict', /pods ready in shop/);
  await wish('anna removed');
  await sees('[role=alert]', /has ended/);
}

async function aLinkSignsInAndLeavesNoTrace() {
  const link = await wish('a link');
  await open(link);
  await sees('.verdict', /of 3 machines ready/);
  await sees('.machine', /leader/);
  await sees('[data-machine=n1]', /\d % of/);
  const pass = new URLSearchParams(new URL(link).hash.slice(1)).get('pass');
  assert(![page.url(), ...requests.all.map((it) => it.split('#')[0])].some((it) => it.includes(pass)), 'the pass is in an address');
  await page.reload();
  requests.open.clear();
  await sees('footer', /admin, until/);
  await sees('[data-machine=n1]', /\d % of/);
}

async function aPageAtRestAsksLittleAndAHiddenOneNothing() {
  await cost('the overview, open');
  await picture('overview');
  const other = await browser.newPage();
  await other.bringToFront();
  await until('all requests to end', () => requests.open.size === 0);
  const before = requests.all.length;
  await cost('the same in a hidden tab');
  assert.deepEqual(requests.all.slice(before), []);
  await other.close();
  await page.bringToFront();
}

async function aRolloutIsWatched() {
  await follow('nav a[href="#/workloads"]');
  await follow('a[href="#/workloads/Deployment/shop/web"]');
  await sees('.detail', /4 of 4 ready/);
  await wish('a rollout');
  await sees('.title', /Rolling out/);
  await sees('[data-of=Revisions] tr', /Revision 2[^]*[23] of \d ready/);
  await picture('rollout');
  await sees('[data-of=Revisions] tr', /Revision 1[^]*none/);
  await sees('.title', /Ready/);
}

async function aLogIsFollowedOverACut() {
  await follow('nav a[href="#/pods"]');
  await page.waitForSelector('.filter');
  await page.keyboard.type('/till');
  await until('one pod', async () => (await textOf('tbody tr')).length === 1);
  await follow('tbody a');
  const numbers = async () => (await textOf('.log div')).map((it) => Number(/^order (\d+) .*<b>gift<\/b>$/.exec(it)?.[1]));
  const grows = async () => {
    await until('a line', async () => (await numbers()).length);
    const last = (await numbers()).at(-1);
    await until('more lines', async () => (await numbers()).at(-1) > last + 2);
  };
  await grows();
  wire.isCut = true;
  for (const socket of wire.sockets) socket.destroy();
  await sees('.stale', /Not live since/);
  const before = requests.all.length;
  wire.isCut = false;
  await until('to be live again', async () => !(await textOf('.stale p')).length);
  await grows();
  const all = await numbers();
  assert.deepEqual(all, all.map((_, at) => all[0] + at), 'each line once');
  assert.deepEqual(requests.all.slice(before).filter((it) => it.includes('/pods?limit')), [], 'watches go on without a list');
  await picture('log', DESK, 'dark');
}

async function aDeadMachineIsSeenAndExplained() {
  await open(await wish('a link'));
  await wish('a wrong image');
  await sees('.trouble', /busybx/);
  await wish('n3 dead');
  const began = Date.now();
  await sees('.machine.critical', /n3/);
  const said = '.trouble:has(a[href="#/machines/n3"]).critical, .trouble:has(a[href="#/machines/n3"]).warning';
  await sees(said, /n3/);
  console.log(`after ${((Date.now() - began) / 1000).toFixed(1)} s: ${(await textOf(said)).join().replace(/\s+/g, ' ')}`);
  await sees('.trouble', /busybx/);
  await picture('trouble');
  await picture('phone', PHONE, 'dark');
}

try {
  await cost('no page');
  for (const step of [
    aStrangerIsAskedToSignIn, aLinkSignsInAndLeavesNoTrace, aPageAtRestAsksLittleAndAHiddenOneNothing, aRolloutIsWatched, aLogIsFollowedOverACut,
    signingOutForgetsThePass, aTokenOfOneNamespaceSeesThatAndIsStoredNowhere, aLinkEndsWithItsPerson, aDeadMachineIsSeenAndExplained,
  ]) {
    const began = Date.now();
    await step();
    assert.deepEqual(mishaps, []);
    console.log(`${step.name}: ${((Date.now() - began) / 1000).toFixed(1)}s`);
  }
  console.log(["| half a minute with | requests | bytes on the wire | processor time of `node` | its memory, without the program's file |", '|---|---|---|---|---|', ...figures].map((it) => `figure: ${it}`).join('\n'));
} catch (error) {
  console.error(error, `\nthe page says:\n${await textOf('body').catch(String)}`);
  process.exitCode = 1;
}
await browser.close();
rmSync(profile, { recursive: true, force: true });
process.exit();
