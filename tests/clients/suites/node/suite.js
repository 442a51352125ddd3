// Tests all functions of the package `etcd3`, while the leader is killed. ../suites.py starts it and describes
// the protocol between the two.
'use strict';
const { isDeepStrictEqual, inspect } = require('node:util');
const { readFileSync } = require('node:fs');
const { createServer } = require('node:net');
const { createInterface } = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { Etcd3, EtcdPermissionDeniedError, EtcdLockFailedError, EtcdUserNotFoundError, EtcdAuthenticationFailedError,
  EtcdLeaseInvalidError, GRPCOutOfRangeError } = require('etcd3');

const setting = (name) => process.env[`SUITE_${name}`];
// gRPC sends the host as the server name of TLS, where Node.js rejects an IP address.
const endpoints = setting('ENDPOINTS').replaceAll('127.0.0.1', 'localhost').split(',');
const prefix = `${setting('PREFIX')}node/`;
const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

function connect(username, password, hosts = endpoints) {
  const credentials = { rootCertificate: readFileSync(setting('CA')) };
  return new Etcd3({
    hosts, credentials, auth: { username, password }, dialTimeout: 5000,
    grpcOptions: { 'grpc.keepalive_time_ms': 6000, 'grpc.keepalive_timeout_ms': 5000 },
    defaultCallOptions: (call) => (call.isStream ? {} : { deadline: Date.now() + 5000 }),
  });
}

const app = connect(setting('USER'), setting('PASSWORD'));
const root = connect('root', setting('ROOT_PASSWORD'));

function equal(what, got, want) {
  if (!isDeepStrictEqual(got, want)) throw new Error(`${what} is ${inspect(got)} and not ${inspect(want)}`);
}

async function refused(call, kind) {
  let answer;
  try {
    answer = await call;
  } catch (error) {
    const asWanted = typeof kind === 'string' ? error.message.includes(kind) : error instanceof kind;
    if (!asWanted) throw new Error(`the error is ${error} and not ${kind.name ?? kind}`);
    return;
  }
  throw new Error(`the answer is ${inspect(answer)} and not ${kind.name ?? kind}`);
}

async function check(name, run) {
  const late = new AbortController();
  const limit = sleep(90000, null, { signal: late.signal }).then(() => { throw new Error('it took over 90 seconds'); });
  limit.catch(() => {});
  try {
    const at = `${prefix}${name}/`;
    await Promise.race([run(app.namespace(at), at), limit]);
    console.log(`ok ${name}`);
  } catch (error) {
    console.error(error);
    console.log(`FAIL ${name}: ${String(error.message).replaceAll('\n', ' ')}`);
  } finally {
    late.abort();
  }
}

async function tell(line, answer) {
  console.log(line);
  const got = (await answers.next()).value;
  if (got !== answer) throw new Error(`the harness answered ${got} and not ${answer}`);
}

/** Puts a, b, c and d with the values 4, 3, 2 and 1, and returns the revision of each. */
async function fill(keys) {
  const revisions = [];
  for (const [name, value] of [['a', '4'], ['b', '3'], ['c', '2'], ['d', '1']]) {
    revisions.push((await keys.put(name).value(value)).header.revision);
  }
  return revisions;
}

/** Collects `count` events of a watch: `+a` is a put, `-a` a delete. */
function seen(watcher, count) {
  return new Promise((resolve, reject) => {
    const events = [];
    const take = (sign) => (kv) => {
      events.push(sign + kv.key);
      if (events.length === count) resolve(events.join(' '));
    };
    watcher.on('put', take('+')).on('delete', take('-')).on('error', reject);
  });
}

async function keys() {
  await check('kv/values', async (own) => {
    await own.put('a').value('1');
    equal('the value before', (await own.put('a').value('2').getPrevious()).value.toString(), '1');
    equal('as text', await own.get('a'), '2');
    equal('as a number', await own.get('a').number(), 2);
    equal('as JSON', await own.get('a').json(), 2);
    equal('as bytes', await own.get('a').buffer(), Buffer.from('2'));
    equal('there', [await own.get('a').exists(), await own.get('b').exists(), await own.get('b')], [true, false, null]);
    await own.put('a').touch();
    equal('its version', (await own.get('a').exec()).kvs[0].version, '3');
  });
  await check('kv/ranges', async (own, at) => {
    const revisions = await fill(own);
    equal('all', await own.getAll().strings(), { a: '4', b: '3', c: '2', d: '1' });
    equal('by value', await own.getAll().sort('Value', 'Ascend').keys(), ['d', 'c', 'b', 'a']);
    equal('in a range', await own.getAll().inRange({ start: 'b', end: 'd' }).numbers(), { b: 3, c: 2 });
    equal('limited', await own.getAll().limit(2).keys(), ['a', 'b']);
    equal('counted', await own.getAll().count(), 4);
    equal('in the past', await own.getAll().revision(revisions[1]).keys(), ['a', 'b']);
    equal('changed from', await own.getAll().minModRevision(revisions[2]).keys(), ['c', 'd']);
    equal('created to', await own.getAll().maxCreateRevision(revisions[1]).keys(), ['a', 'b']);
    await own.getAll().serializable(true).keys();
    equal('with a prefix', await app.getAll().prefix(at).count(), 4);
    equal('deleted', (await own.delete().key('a').getPrevious())[0].value.toString(), '4');
    equal('of a range', (await own.delete().inRange({ start: 'b', end: 'd' })).deleted, '2');
    equal('of all', (await own.delete().all()).deleted, '1');
  });
  await check('kv/refused', async (own) => {
    await refused(app.put('/elsewhere').value('1'), EtcdPermissionDeniedError);
    await refused(app.get('/elsewhere').string(), EtcdPermissionDeniedError);
  });
  await check('txn/branches', async (own) => {
    const once = () => own.if('a', 'Create', '==', 0).then(own.put('a').value('1')).else(own.get('a')).commit();
    equal('the first', (await once()).succeeded, true);
    const second = await once();
    equal('the second', [second.succeeded, second.responses[0].response_range.kvs[0].value.toString()], [false, '1']);
    const all = own.if('a', 'Value', '==', '1').and('a', 'Version', '<', 2).and('a', 'Mod', '>', 0);
    equal('all hold', (await all.then(own.delete().key('a')).commit()).succeeded, true);
  });
  for (const [name, isolation] of [['serializable-snapshot', 0], ['serializable', 1], ['repeatable-reads', 2]]) {
    await check(`stm/${name}`, async (own, at) => {
      // The library does not add the namespace to the keys in comparisons, so the test uses full keys.
      const n = `${at}n`;
      await app.put(n).value(0);
      const add = async () => {
        const options = { isolation, retries: 100, prefetch: [n] };
        await app.stm(options).transact(async (tx) => tx.put(n).value((await tx.get(n).number()) + 1));
      };
      await Promise.all([1, 2, 3, 4].map(async () => { for (let round = 0; round < 3; round++) await add(); }));
      equal('the sum', await app.get(n).number(), 12);
    });
  }
}

async function watches() {
  await check('watch/all', async (own) => {
    const watcher = await own.watch().prefix('').withPreviousKV().create();
    const events = seen(watcher, 5);
    const before = new Promise((resolve) => { watcher.on('delete', (_, old) => resolve(old.value.toString())); });
    const revisions = await fill(own);
    await own.delete().key('b');
    equal('events', await events, '+a +b +c +d -b');
    equal('the value before', await before, '3');
    await watcher.cancel();
    const past = await own.watch().inRange({ start: 'a', end: 'c' }).startRevision(revisions[0]).only('delete').create();
    equal('deletes of the past', await seen(past, 1), '-b');
    await past.cancel();
  });
  await check('watch/after-a-compaction', async (own) => {
    const revisions = await fill(own);
    await root.kv.compact({ revision: revisions[2], physical: true });
    const watcher = own.watch().prefix('').startRevision(revisions[0]).watcher();
    const reason = await new Promise((resolve) => { watcher.on('error', resolve); });
    equal('it says so', reason.message.startsWith('Watcher canceled'), true);
    await refused(own.get('a').revision(revisions[0]).string(), 'compacted');
  });
}

async function leases() {
  await check('lease/all', async (own) => {
    const lease = own.lease(60, { autoKeepAlive: false });
    await lease.put('a').value('1');
    equal('kept', (await lease.keepaliveOnce()).TTL, '60');
    const told = await app.leaseClient.leaseTimeToLive({ ID: await lease.grant(), keys: true });
    equal('granted, keys', [told.grantedTTL, told.keys.length], ['60', 1]);
    equal('listed', (await root.leaseClient.leaseLeases()).leases.some((one) => one.ID === told.ID), true);
    await lease.revoke();
    equal('left', await own.getAll().count(), 0);
    await refused(lease.keepaliveOnce(), EtcdLeaseInvalidError);
    const short = own.lease(2, { autoKeepAlive: false });
    await short.put('b').value('1');
    while (await own.get('b').exists()) await sleep(100);
  });
  await check('lock/all', async (own) => {
    const held = await own.lock('one').ttl(15).acquire();
    await refused(own.lock('one').acquire(), EtcdLockFailedError);
    await held.release();
    equal('done', await own.lock('one').do(async () => 5), 5);
  });
  await check('election/all', async (own) => {
    const election = own.election('one', 15);
    const campaign = election.campaign('first');
    await campaign.wait();
    equal('the leader', await election.leader(), 'first');
    const observer = await election.observe();
    equal('observed', observer.leader(), 'first');
    const changed = new Promise((resolve) => { observer.on('change', resolve); });
    await campaign.proclaim('again');
    equal('observed next', await changed, 'again');
    await observer.cancel();
    await campaign.resign();
    equal('nobody leads', await election.leader(), undefined);
  });
}

async function users() {
  await check('auth/all', async (own, at) => {
    const role = await root.role('reader').create();
    await role.grant({ permission: 'Read', range: app.range({ prefix: at }) });
    const user = await root.user('guest').create('one');
    await user.addRole(role);
    await own.put('a').value('1');
    const guest = connect('guest', 'one');
    equal('a guest reads', await guest.get(`${at}a`), '1');
    await refused(guest.put(`${at}a`).value('2'), EtcdPermissionDeniedError);
    guest.close();
    equal('users', (await root.getUsers()).map((one) => one.name), ['app', 'guest', 'root']);
    equal('roles', (await root.getRoles()).map((one) => one.name), ['app', 'reader', 'root']);
    equal('of the guest', (await user.roles()).map((one) => one.name), ['reader']);
    equal('of the role', (await role.permissions())[0].permission, 'Read');
    await user.setPassword('two');
    const old = connect('guest', 'one');
    await refused(old.get(`${at}a`).string(), EtcdAuthenticationFailedError);
    old.close();
    await user.removeRole(role);
    await role.delete();
    await user.delete();
    await refused(user.roles(), EtcdUserNotFoundError);
  });
}

/** Repeats a call until it succeeds, as applications do. */
async function insist(call) {
  for (;;) {
    try {
      return await call();
    } catch {
      await sleep(20);
    }
  }
}

async function throughTheKill() {
  const own = app.namespace(`${prefix}kill/`);
  const flow = own.namespace('flow/');
  const times = new Map();
  let [last, disorder, written, stop, kept] = [0, null, 0, false, 0];
  const watcher = await flow.watch().prefix('').create();
  watcher.on('put', (kv) => {
    const revision = Number(kv.mod_revision);
    if (revision <= last) disorder = `revision ${revision} came after ${last}`;
    last = revision;
    times.set(kv.key.toString(), (times.get(kv.key.toString()) ?? 0) + 1);
  });
  const lease = own.lease(15);
  await lease.put('kept').value('1');
  lease.on('keepaliveSucceeded', () => { kept++; });
  let lost = null;
  lease.on('lost', (error) => { lost = error; });
  const lock = await own.lock('lock').ttl(30).acquire();
  const write = async () => {
    while (!stop) {
      await insist(() => flow.put(String(written).padStart(6, '0')).value('1').exec());
      written++;
      await sleep(5);
    }
  };
  const writing = write();
  await sleep(500);
  await tell('ready for the kill', 'killed');
  const [before, keptBefore, killed] = [written, kept, Date.now()];
  await check('kill/writes', async () => {
    while (written < before + 100) await sleep(20);
    equal('under 20 seconds', Date.now() - killed < 20000, true);
  });
  await check('kill/lock', async () => {
    const other = async () => {
      for (;;) {
        try {
          await own.lock('lock').ttl(15).acquire();
          return 'it got the lock';
        } catch (error) {
          if (error instanceof EtcdLockFailedError) return 'held';
          await sleep(20);
        }
      }
    };
    equal('another', await other(), 'held');
    await insist(() => lock.release());
    equal('another later', await other(), 'it got the lock');
  });
  await check('kill/lease', async () => {
    while (kept < keptBefore + 2 && !lost) await sleep(50);
    equal('lost', lost, null);
    equal('its key', await insist(() => own.get('kept').string()), '1');
  });
  await tell('bring it back', 'back');
  await sleep(500);
  stop = true;
  await writing;
  await check('kill/watch', async () => {
    const store = (await insist(() => flow.getAll().exec())).kvs;
    const newest = Math.max(...store.map((kv) => Number(kv.mod_revision)));
    while (last < newest) await sleep(20);
    equal('keys in the store', store.length, written);
    equal('disorder', disorder, null);
    for (const kv of store) equal(`events of ${kv.key}`, times.get(kv.key.toString().split('/').pop()), Number(kv.version));
  });
  await watcher.cancel();
  await lease.revoke();
}

/** Suspends the member that serves a watch, and writes until another serves it. */
async function leaveSilentMember(own) {
  let member = null;
  const watcher = await own.watch().key('a').create();
  watcher.on('data', (response) => {
    if (response.events.length > 0) member = response.header.member_id;
  });
  const writeWhileServedBy = async (id) => {
    while (member === id) {
      await insist(() => own.put('a').value('1').exec());
      await sleep(200);
    }
  };
  await writeWhileServedBy(null);
  const silent = member;
  await tell(`suspend ${silent}`, 'suspended');
  await writeWhileServedBy(silent);
}

async function maintenance() {
  await check('maintenance/all', async (own) => {
    await fill(own);
    for (const endpoint of endpoints) {
      const one = connect('root', setting('ROOT_PASSWORD'), [endpoint]);
      const told = await one.maintenance.status();
      equal('leader and size', [told.leader !== '0', Number(told.dbSize) > 0], [true, true]);
      await one.get('a').string();
      // `hashKV` is not tested: the library calls it by a name that its gRPC client does not know.
      equal('a hash', (await one.maintenance.hash()).hash > 0, true);
      await one.maintenance.defragment();
      one.close();
    }
    equal('alarms', (await root.maintenance.alarm({ action: 'Get' })).alarms, []);
    // `snapshot` is not tested: the library sends it without a token, so it fails with authentication enabled.
  });
  await check('kv/from-the-future', async (own) => {
    await refused(own.get('a').revision('1000000000').string(), GRPCOutOfRangeError);
  });
  await check('cluster/members', async () => {
    equal('members', (await root.cluster.memberList({ linearizable: true })).members.length, Number(setting('MEMBERS')));
    // The learner never starts. This process occupies its ports.
    const ours = createServer().listen(0, '127.0.0.1');
    while (!ours.address()) await sleep(10);
    const urls = [`https://127.0.0.1:${ours.address().port}`];
    let added;
    while (!added) {
      try {
        added = await root.cluster.memberAdd({ peerURLs: urls, isLearner: true });
      } catch (error) {
        // A restarted member counts as unhealthy until it has been connected for five seconds. Meanwhile, the
        // library's circuit breaker may open.
        if (!/unhealthy cluster|circuit breaker/.test(error.message)) throw error;
        await sleep(100);
      }
    }
    await refused(root.cluster.memberPromote({ ID: added.member.ID }), 'in sync with leader');
    await root.cluster.memberRemove({ ID: added.member.ID });
    ours.close();
  });
}

/** Suspends the member that serves a watch, and writes until another serves it. */
async function leaveSilentMember(own) {
  let member = null;
  const watcher = await own.watch().key('a').create();
  watcher.on('data', (response) => {
    if (response.events.length > 0) member = response.header.member_id;
  });
  const writeWhileServedBy = async (id) => {
    while (member === id) {
      await insist(() => own.put('a').value('1').exec());
      await sleep(200);
    }
  };
  await writeWhileServedBy(null);
  const silent = member;
  await tell(`suspend ${silent}`, 'suspended');
  await writeWhileServedBy(silent);
}

async function main() {
  await keys();
  await watches();
  await leases();
  await users();
  await throughTheKill();
  await maintenance();
  if (setting('THROUGH') === 'none') await check('switch/silent', leaveSilentMember);
  app.close();
  root.close();
}

main().then(() => process.exit(0), (error) => {
  console.error(error);
  process.exit(1);
});
