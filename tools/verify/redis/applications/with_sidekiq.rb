# Sidekiq: single and bulk jobs, a scheduled job, a dead job that is retried by hand, and the statistics.
require "sidekiq"
require "sidekiq/api"

# By default, the first look at the schedule comes after 10 to 15 seconds.
Sidekiq.configure_server do |config|
  (config.respond_to?(:[]=) ? config : config.options)[:poll_interval_average] = 0.2
end

class Square
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("squares", number * number) }
  end
end

class Flaky
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform
    raise "not yet" if Sidekiq.redis { |redis| redis.incr("attempts") } < 2
  end
end

def eventually(what, wanted)
  deadline = Time.now + 60
  sleep 0.05 until (got = yield) == wanted || Time.now > deadline
  abort "#{what}: expected #{wanted.inspect}, got #{got.inspect}" unless got == wanted
end

unless Sidekiq.server?
  Square.perform_in(1, 100)
  (0...50).each { |number| Square.perform_async(number) }
  Sidekiq::Client.push_bulk("class" => Square, "args" => (50...100).map { |number| [number] })
  Flaky.perform_async
  eventually("results", (0..100).map { |number| number * number }) do
    Sidekiq.redis { |redis| redis.lrange("squares", 0, -1) }.map(&:to_i).sort
  end
  eventually("dead jobs", ["not yet"]) { Sidekiq::DeadSet.new.map { |job| job["error_message"] } }
  Sidekiq::DeadSet.new.retry_all
  eventually("attempts", "2") { Sidekiq.redis { |redis| redis.get("attempts") } }
  # The worker reports its counts with its heartbeat.
  eventually("processed, failed, enqueued, scheduled, dead, processes", [103, 1, 0, 0, 0, 1]) do
    stats = Sidekiq::Stats.new
    [stats.processed, stats.failed, stats.enqueued, stats.scheduled_size, stats.dead_size, stats.processes_size]
  end
end
