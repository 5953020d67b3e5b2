// Socket.IO with its Redis adapter on node-redis: two servers on different nodes, each with its own clients.
const { createAdapter } = require('@socket.io/redis-adapter');
const { once } = require('node:events');
const { createServer } = require('node:http');
const { createClient } = require('redis');
const { Server } = require('socket.io');
const { io: connect } = require('socket.io-client');
const { assert, eventually, meet, range, run, url } = require('./checks');

// Starts a server, and a client for each name. Each client remembers the news that it gets.
async function start(names) {
  const publisher = await createClient({ url }).connect();
  const subscriber = await publisher.duplicate().connect();
  const http = createServer().listen(0, '127.0.0.1');
  await once(http, 'listening');
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on('connection', (socket) => {
    socket.data.name = socket.handshake.auth.name;
    socket.join(socket.data.name);
  });
  server.on('names', (reply) => reply(names));
  for (const name of names) {
    const client = connect(`http://127.0.0.1:${http.address().port}`, { auth: { name }, forceNew: true });
    const news = [];
    client.on('news', (item) => news.push(item));
    client.on('report', (reply) => reply({ name, news }));
    await once(client, 'connect');
  }
  // The adapter does not wait for its subscriptions.
  await subscriber.ping();
  await meet(publisher, 'started');
  return server;
}

async function produce() {
  const server = await start(['ann']);
  const names = async (sockets) => (await sockets.fetchSockets()).map((socket) => socket.data.name).sort();
  assert.deepEqual(await names(server), ['ann', 'bob', 'eve']);
  assert.deepEqual(await server.serverSideEmitWithAck('names'), [['bob', 'eve']]);

  range(100).forEach((number) => server.emit('news', number));
  server.to('bob').emit('news', 'private');
  const reports = await server.timeout(60_000).emitWithAck('report');
  assert.deepEqual(Object.fromEntries(reports.map(({ name, news }) => [name, news])),
    { ann: range(100), bob: [...range(100), 'private'], eve: range(100) });

  server.in('eve').socketsJoin('room');
  await eventually('the members of a room', () => names(server.in('room')), ['eve']);
  server.in('bob').disconnectSockets();
  await eventually('the remaining clients', () => names(server), ['ann', 'eve']);
}

run(produce, () => start(['bob', 'eve']));
