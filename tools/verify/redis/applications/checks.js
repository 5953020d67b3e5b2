// What the applications in JavaScript share.
const assert = require('node:assert/strict');
const { setTimeout: sleep } = require('node:timers/promises');
const { isDeepStrictEqual } = require('node:util');

const url = process.env.REDIS_URL;
const range = (count) => [...Array(count).keys()];

async function eventually(what, look, wanted) {
  const deadline = Date.now() + 60_000;
  let got;
  while (!isDeepStrictEqual((got = await look()), wanted) && Date.now() < deadline) await sleep(50);
  assert.deepEqual(got, wanted, `${what}: expected ${JSON.stringify(wanted)}, got ${JSON.stringify(got)}`);
}

// Waits until both processes of an application have reached this point.
async function meet(client, point) {
  await client.incr(point);
  await eventually(`processes that have ${point}`, () => client.get(point), '2');
}

// Runs `work` in the worker, which stays alive with its connections, and `produce` in the producer.
function run(produce, work) {
  if (process.argv[2] === 'work') return work();
  // An unfinished producer must not end with 0 when nothing is left to wait for.
  process.exitCode = 1;
  return produce().then(() => process.exit(0));
}

module.exports = { assert, eventually, meet, range, run, sleep, url };
