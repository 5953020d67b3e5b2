// ioredis with the settings for Sentinel: appends numbers to a list, and prints those that are acknowledged.
const Redis = require('ioredis');
const { run, sleep } = require('./checks');

const report = (error) => console.error(`error: ${error.message}`);
const sentinels = process.env.SENTINELS.split(',').map((node) => {
  const [, host, port] = node.match(/(.*):(\d+)/);
  return { host, port: Number(port) };
});
const client = new Redis({ sentinels, name: 'mymaster', failoverDetector: true }).on('error', report);

run(async () => {
  for (let number = 0; ; number++) {
    await client.rpush('ioredis', number).then(() => console.log(`enqueued ${number}`), report);
    await sleep(20);
  }
});
