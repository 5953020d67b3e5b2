// The load `redis bullmq` of tools/compare. It takes the arguments of ringkv-bench, and writes the same results.
// Each of --clients workers takes one job at a time, and a producer replaces the completed jobs. A request is one job.
const { writeFileSync } = require('node:fs');
const { parseArgs } = require('node:util');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');

const VALUE_BYTES = 100;
const JOBS_PER_WORKER = 4;
// A worker that cannot use the server retries without a pause, and then no timer fires.
const ERRORS_MAX = 10000;
const text = { type: 'string' };
const { values: given } = parseArgs({ strict: false, options: { endpoints: text, clients: text, seconds: text, json: text } });

async function main() {
  const connect = () => new Redis(`redis://${given.endpoints.split(',')[0]}`, { maxRetriesPerRequest: null });
  const queue = new Queue(`load-${process.pid}`, { connection: connect(), defaultJobOptions: { removeOnComplete: true } });
  const [latencies, examples] = [[], {}];
  let errors = 0;
  const fail = (error) => {
    examples.error = error.message;
    if (++errors > ERRORS_MAX) { console.error(error.message); process.exit(1); }
  };
  const add = () => queue.add('job', { value: 'x'.repeat(VALUE_BYTES), added: performance.now() }).catch(fail);
  const workers = Array.from({ length: Number(given.clients) }, () => new Worker(queue.name, async () => {}, { connection: connect() }));
  for (const worker of workers) {
    worker.on('error', fail).on('completed', (job) => { latencies.push(performance.now() - job.data.added); add(); });
  }
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));

  const [begun, cpu] = [performance.now(), process.cpuUsage()];
  for (let job = 0; job < JOBS_PER_WORKER * workers.length; job++) add();
  await new Promise((resolve) => setTimeout(resolve, 1000 * Number(given.seconds)));
  const [seconds, { user, system }] = [(performance.now() - begun) / 1000, process.cpuUsage(cpu)];
  latencies.sort((one, other) => one - other);
  const quantile = (share) => 1000 * (latencies[Math.floor(share * latencies.length)] ?? 0);
  writeFileSync(given.json, JSON.stringify({
    requests: latencies.length + errors, errors, error_examples: examples, qps: latencies.length / seconds,
    latency_us: { p50: quantile(0.5), p99: quantile(0.99) }, workload: { value_size: VALUE_BYTES },
    generator: { cpu_us_per_request: (user + system) / Math.max(1, latencies.length) },
  }));
  process.exit(0);
}

main();
