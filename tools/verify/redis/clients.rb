# Calls a Redis through redis-rb, as applications do, and prints each outcome on a line of its own.
#
# usage: ruby clients.rb plain|cluster HOST:PORT[,...]
#
# tools/verify/redis-clients runs this with a real Redis and with RingKV, and compares the lines.
require 'redis'

mode, places = ARGV
urls = places.split(',').map { |place| "redis://#{place}" }
client = mode == 'cluster' ? Redis.new(cluster: urls) : Redis.new(url: urls.first)

def step(name)
  outcome = begin
    yield.inspect
  rescue Redis::BaseError => error
    "error: #{error.message}"
  end
  puts "#{name}\t#{outcome.tr("\n", ' ')}"
end

many = (0...50).map { |number| "many:#{number}" }
step('set') { client.set('name', 'value') }
step('get') { client.get('name') }
step('get nothing') { client.get('nothing') }
step('set nx') { client.set('name', 'other', nx: true) }
step('set ex') { client.set('brief', 'x', ex: 100) }
step('ttl') { client.ttl('brief') > 90 }
step('bytes') { client.set('bytes', "\x00\r\n\xff".b) }
step('read bytes') { client.get('bytes').b }
step('incr') { client.incr('count') }
step('incrby') { client.incrby('count', 41) }
step('incr text') { client.incr('name') }
step('keys of many slots') { many.map { |key| client.set(key, key) } }
step('read them') { many.map { |key| client.get(key) } }
step('pipeline') { client.pipelined { |pipeline| 3.times { pipeline.incr('{a}1') } } }
step('transaction') { client.multi { |transaction| transaction.set('{a}1', 5); transaction.incr('{a}1') } }
step('mset') { client.mset('{a}x', 1, '{a}y', 2) }
step('mget') { client.mget('{a}x', '{a}nothing', '{a}y') }
step('del') { client.del('{a}x', '{a}y', '{a}nothing') }
step('scan') { client.scan_each(match: 'many:*', count: 7).to_a.uniq.size }
step('dbsize') { client.dbsize }
unless mode == 'cluster'
  step('databases') { [client.select(3), client.get('name'), client.select(0)] }
  step('info') { client.info.values_at('redis_mode', 'role', 'loading') }
end
client.close
