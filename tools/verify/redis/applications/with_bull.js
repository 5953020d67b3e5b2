// Bull: results, a delayed job, retries, a failure, and global events.
const Queue = require('bull');
const { assert, eventually, range, run, url } = require('./checks');

const queue = new Queue('jobs', url);

async function work() {
  queue.process(4, async (job) => {
    if (job.attemptsMade < (job.data.failures ?? 0)) throw new Error('not yet');
    return job.data.number ** 2;
  });
}

async function produce() {
  queue.setMaxListeners(0);
  const result = async (job) => (await job).finished();
  const jobs = await queue.addBulk(range(50).map((number) => ({ data: { number } })));
  assert.deepEqual(await Promise.all(jobs.map(result)), range(50).map((number) => number ** 2));

  const completed = new Set();
  queue.on('global:completed', (id) => completed.add(id));
  const began = Date.now();
  assert.equal(await result(queue.add({ number: 7 }, { delay: 500, jobId: 'later' })), 49);
  assert.ok(Date.now() - began >= 500, 'the delay has passed');
  await eventually('the event of the delayed job', () => completed.has('later'), true);
  assert.equal(await result(queue.add({ number: 8, failures: 2 }, { attempts: 3, backoff: 50 })), 64);
  await assert.rejects(result(queue.add({ number: 9, failures: 1 })), /not yet/);
  assert.deepEqual(await queue.getJobCounts(), { waiting: 0, active: 0, completed: 52, failed: 1, delayed: 0, paused: 0 });
}

run(produce, work);
