// Calls a Redis through ioredis or node-redis, as applications do, and prints each outcome on a line of its own.
//
// usage: node clients.js ioredis|node-redis plain|cluster HOST:PORT[,...]
//
// tools/verify/redis-clients runs this with a real Redis and with RingKV, and compares the lines.
'use strict';

const [, , library, mode, places] = process.argv;
const nodes = places.split(',').map((place) => {
  const colon = place.lastIndexOf(':');
  return { host: place.slice(0, colon), port: Number(place.slice(colon + 1)) };
});

const shown = (value) => {
  if (value instanceof Error) return `error: ${value.message}`;
  if (Buffer.isBuffer(value)) return `bytes: ${value.toString('hex')}`;
  if (Array.isArray(value)) return `[${value.map(shown).join(', ')}]`;
  if (value && typeof value === 'object') return JSON.stringify(value);
  return String(value);
};

async function step(name, run) {
  let outcome;
  try {
    outcome = shown(await run());
  } catch (error) {
    outcome = shown(error);
  }
  console.log(`${name}\t${outcome.replaceAll('\n', ' ')}`);
}

const many = Array.from({ length: 50 }, (_, number) => `many:${number}`);
const bytes = Buffer.from([0, 13, 10, 255]);

async function withIoredis() {
  const Redis = require('ioredis');
  const client = mode === 'cluster' ? new Redis.Cluster(nodes) : new Redis(nodes[0]);
  await step('set', () => client.set('name', 'value'));
  await step('get', () => client.get('name'));
  await step('get nothing', () => client.get('nothing'));
  await step('set nx', () => client.set('name', 'other', 'NX'));
  await step('set ex', () => client.set('brief', 'x', 'EX', 100));
  await step('ttl', async () => (await client.ttl('brief')) > 90);
  await step('bytes', () => client.set('bytes', bytes));
  await step('read bytes', () => client.getBuffer('bytes'));
  await step('incr', () => client.incr('count'));
  await step('incrby', () => client.incrby('count', 41));
  await step('incr text', () => client.incr('name'));
  await step('keys of many slots', () => Promise.all(many.map((key) => client.set(key, key))));
  await step('read them', () => Promise.all(many.map((key) => client.get(key))));
  await step('pipeline', () => client.pipeline().set('{a}1', '1').incr('{a}1').get('{a}1').exec());
  await step('transaction', () => client.multi().set('{a}1', '5').incr('{a}1').exec());
  await step('mset', () => client.mset({ '{a}x': '1', '{a}y': '2' }));
  await step('mget', () => client.mget('{a}x', '{a}nothing', '{a}y'));
  await step('del', () => client.del('{a}x', '{a}y', '{a}nothing'));
  await step('scan', async () => {
    const found = new Set();
    const servers = mode === 'cluster' ? client.nodes('master') : [client];
    for (const server of servers) {
      for await (const keys of server.scanStream({ match: 'many:*', count: 7 })) keys.forEach((key) => found.add(key));
    }
    return found.size;
  });
  if (mode === 'cluster') await step('masters', () => client.nodes('master').length);
  else await step('databases', async () => [await client.select(3), await client.get('name'), await client.select(0)]);
  client.disconnect();
}

async function withNodeRedis() {
  const redis = require('redis');
  const urls = nodes.map(({ host, port }) => ({ url: `redis://${host}:${port}` }));
  const client = mode === 'cluster' ? redis.createCluster({ rootNodes: urls }) : redis.createClient(urls[0]);
  client.on('error', () => {});
  await client.connect();
  await step('set', () => client.set('name', 'value'));
  await step('get', () => client.get('name'));
  await step('get nothing', () => client.get('nothing'));
  await step('set nx', () => client.set('name', 'other', { NX: true }));
  await step('set ex', () => client.set('brief', 'x', { EX: 100 }));
  await step('ttl', async () => (await client.ttl('brief')) > 90);
  await step('bytes', () => client.set('bytes', bytes));
  await step('incr', () => client.incr('count'));
  await step('incrBy', () => client.incrBy('count', 41));
  await step('incr text', () => client.incr('name'));
  // Commands of one turn are sent as a pipeline.
  await step('keys of many slots', () => Promise.all(many.map((key) => client.set(key, key))));
  await step('read them', () => Promise.all(many.map((key) => client.get(key))));
  await step('transaction', () => client.multi().set('{a}1', '5').incr('{a}1').get('{a}1').exec());
  await step('mSet', () => client.mSet([['{a}x', '1'], ['{a}y', '2']]));
  await step('mGet', () => client.mGet(['{a}x', '{a}nothing', '{a}y']));
  await step('del', () => client.del(['{a}x', '{a}y', '{a}nothing']));
  if (mode === 'cluster') {
    await step('masters', () => client.masters.length);
  } else {
    await step('scan', async () => {
      const found = new Set();
      for await (const keys of client.scanIterator({ MATCH: 'many:*', COUNT: 7 })) [keys].flat().forEach((key) => found.add(key));
      return found.size;
    });
    await step('databases', async () => [await client.select(3), await client.get('name'), await client.select(0)]);
  }
  client.destroy();
}

(library === 'ioredis' ? withIoredis() : withNodeRedis()).then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
