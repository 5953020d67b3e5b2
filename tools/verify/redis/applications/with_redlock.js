// redlock: tasks on two nodes change a counter with GET and SET, which loses updates without the lock on two resources.
const Redis = require('ioredis');
const Redlock = require('redlock');
const { assert, meet, range, run, url } = require('./checks');

const [TASKS, ROUNDS] = [3, 15];
const client = new Redis(url);
const redlock = new Redlock([client], { retryCount: -1, retryDelay: 10, retryJitter: 10 });

async function compete() {
  await meet(client, 'started');
  await Promise.all(range(TASKS).map(async () => {
    for (const _ of range(ROUNDS)) {
      const lock = await redlock.lock(['lock:a', 'lock:b'], 60_000);
      await client.set('counter', Number(await client.get('counter')) + 1);
      await lock.unlock();
    }
  }));
  await meet(client, 'finished');
}

run(async () => {
  await compete();
  assert.equal(Number(await client.get('counter')), 2 * TASKS * ROUNDS);
  const impatient = new Redlock([client], { retryCount: 0 });
  const lock = await (await redlock.lock('other', 30_000)).extend(100_000);
  assert.ok((await client.pttl('other')) > 30_000);
  await assert.rejects(impatient.lock('other', 30_000), { name: 'LockError' });
  await lock.unlock();
  await impatient.lock('other', 30_000);
}, compete);
