// ioredis with the manual's settings for Sentinel: appends numbers to a list, and prints those that are acknowledged.
// With the argument `detector`, it follows the announcements instead.
const Redis = require('ioredis');
const { run, sleep } = require('./checks');

const report = (error) => console.error(`error: ${error.message}`);
const sentinels = process.env.SENTINELS.split(',').map((node) => {
  const [, host, port] = node.match(/(.*):(\d+)/);
  return { host, port: Number(port) };
});
const list = process.argv[2] ?? 'ioredis';
const settings = list === 'detector' ? { failoverDetector: true } : { socketTimeout: 3000, sentinelCommandTimeout: 2000 };
const client = new Redis({ sentinels, name: 'mymaster', ...settings }).on('error', report);

run(async () => {
  for (let number = 0; ; number++) {
    await client.rpush(list, number).then(() => console.log(`enqueued ${number}`), report);
    await sleep(20);
  }
});
