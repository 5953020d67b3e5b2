// BullMQ: results, priorities, a delayed job, retries, a failure, events, a flow over two queues, a job scheduler, cleaning.
const { FlowProducer, Queue, QueueEvents, Worker } = require('bullmq');
const Redis = require('ioredis');
const { assert, eventually, range, run, url } = require('./checks');

const options = { connection: new Redis(url, { maxRetriesPerRequest: null }) };

const processors = {
  square: async (job) => job.data.number ** 2,
  sum: async (job) => Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value),
  flaky: async (job) => {
    await job.updateProgress(job.attemptsMade + 1);
    if (job.attemptsMade < 2) throw new Error('not yet');
    return job.attemptsMade;
  },
  broken: async () => { throw new Error('broken on purpose'); },
  note: (job) => options.connection.rpush('notes', job.data.number),
  tick: () => options.connection.incr('ticks'),
};

async function work() {
  const process = (job) => processors[job.name](job);
  new Worker('jobs', process, { ...options, concurrency: 4 });
  new Worker('serial', process, options);
}

async function produce() {
  const [queue, serial] = [new Queue('jobs', options), new Queue('serial', options)];
  const events = new QueueEvents('jobs', { ...options, lastEventId: '0' });
  const progress = [];
  events.on('progress', ({ data }) => progress.push(data));
  const result = async (job) => (await job).waitUntilFinished(events, 60_000);

  const jobs = await queue.addBulk(range(50).map((number) => ({ name: 'square', data: { number } })));
  queue.setMaxListeners(0);
  events.setMaxListeners(0);
  assert.deepEqual(await Promise.all(jobs.map(result)), range(50).map((number) => number ** 2));

  const began = Date.now();
  assert.equal(await result(queue.add('square', { number: 7 }, { delay: 500 })), 49);
  assert.ok(Date.now() - began >= 500, 'the delay has passed');
  assert.equal(await result(queue.add('flaky', {}, { attempts: 3, backoff: { type: 'exponential', delay: 50 } })), 2);
  await eventually('progress events', () => progress, [1, 2, 3]);
  await assert.rejects(result(queue.add('broken', {})), /broken on purpose/);

  const children = [1, 2, 3].map((number) => ({ name: 'square', queueName: 'serial', data: { number } }));
  const flow = await new FlowProducer(options).add({ name: 'sum', queueName: 'jobs', children });
  assert.equal(await result(flow.job), 14);

  await serial.pause();
  for (const number of [3, 1, 2]) await serial.add('note', { number }, { priority: number });
  await serial.resume();
  await eventually('the order of priorities', () => options.connection.lrange('notes', 0, -1), ['1', '2', '3']);

  await serial.upsertJobScheduler('ticks', { every: 200, limit: 3 }, { name: 'tick' });
  await eventually('repeated jobs', () => options.connection.get('ticks'), '3');

  assert.deepEqual(await queue.getJobCounts('completed', 'failed', 'active'), { completed: 53, failed: 1, active: 0 });
  assert.equal((await queue.clean(0, 1000, 'completed')).length, 53);
  await queue.obliterate();
  assert.equal(await queue.getFailedCount(), 0);
}

run(produce, work);
