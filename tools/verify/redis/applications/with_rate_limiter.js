// rate-limiter-flexible: two nodes share one limit, and together get exactly the allowed number of points.
const Redis = require('ioredis');
const { RateLimiterRedis, RateLimiterRes } = require('rate-limiter-flexible');
const { assert, eventually, meet, range, run, url } = require('./checks');

const client = new Redis(url);
const limiter = new RateLimiterRedis({ storeClient: client, points: 70, duration: 600 });

const isAllowed = (key) => limiter.consume(key).then(() => true, (refusal) => {
  if (refusal instanceof RateLimiterRes) return false;
  throw refusal;
});

async function compete() {
  await meet(client, 'started');
  const outcomes = await Promise.all(range(50).map(() => isAllowed('user')));
  await client.incrby('allowed', outcomes.filter(Boolean).length);
  await meet(client, 'finished');
}

run(async () => {
  await compete();
  assert.equal(await client.get('allowed'), '70');
  const state = await limiter.get('user');
  assert.equal(state.consumedPoints, 100);
  assert.ok(state.msBeforeNext > 0 && state.msBeforeNext <= 600_000);
  await limiter.reward('user', 31);
  assert.deepEqual([await isAllowed('user'), await isAllowed('user')], [true, false]);
  await limiter.block('user', 1);
  await eventually('the end of a block', () => isAllowed('user'), true);
}, compete);
