// A queue of BullMQ whose nodes are killed. The producer prints `enqueued N` when job N is acknowledged, and never sends it
// again. A worker prints `done N` when it has run the job.
//
// The producer reads lines: a number lets it enqueue the jobs below that number, and `check` compares the queue with them.
// A worker reads one line, after the last crash, and then runs more jobs at once.
const readline = require('node:readline');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');
const { assert, eventually, range, run, sleep, url } = require('./checks');

const SENDERS = 16;
const report = (error) => console.error(`error: ${error.message}`);
const connection = new Redis(url, { maxRetriesPerRequest: null, retryStrategy: () => 100 }).on('error', report);

async function work() {
  // A job whose reply was lost stays active until its lock expires. By default that takes 30 s, and may happen only once.
  const stalls = { lockDuration: 3000, stalledInterval: 1000, maxStalledCount: 1000, runRetryDelay: 500 };
  const worker = new Worker('jobs', async (job) => {
    // The workers are slower than the producer, so that every crash finds waiting and active jobs.
    await sleep(10);
    console.log(`done ${job.data.number}`);
    return job.data.number;
  }, { connection, concurrency: 2, ...stalls }).on('error', report);
  process.stdin.once('data', () => { worker.concurrency = 32; });
}

async function produce() {
  const queue = new Queue('jobs', { connection }).on('error', report);
  let next = 0;

  async function enqueue(number) {
    // After an error the job may exist or not; with the same id, it is added at most once.
    while (!(await queue.add('job', { number }, { jobId: `job-${number}` }).catch(report))) await sleep(100);
    console.log(`enqueued ${number}`);
  }

  for await (const line of readline.createInterface({ input: process.stdin })) {
    if (line === 'check') break;
    await Promise.all(range(SENDERS).map(async () => {
      while (next < Number(line)) await enqueue(next++);
    }));
  }
  await eventually('the jobs of the queue', () => queue.getJobCounts('completed', 'failed', 'active', 'waiting'),
    { completed: next, failed: 0, active: 0, waiting: 0 });
  for (let first = 0; first < next; first += 100) {
    const numbers = range(Math.min(100, next - first)).map((offset) => first + offset);
    const jobs = await Promise.all(numbers.map((number) => queue.getJob(`job-${number}`)));
    assert.deepEqual(jobs.map((job) => job?.returnvalue), numbers);
  }
}

run(produce, work);
