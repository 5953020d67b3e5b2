# Sidekiq with the settings for Sentinel. The producer prints the jobs that are acknowledged, and the worker those that it runs.
#
# As with Redis, Sidekiq loses a job if the reply to its pop is lost. So the acknowledged jobs stay in a queue without a worker.
require "sidekiq"

$stdout.sync = true
sentinels = ENV.fetch("SENTINELS").split(",").map do |node|
  host, _, port = node.rpartition(":")
  { host: host, port: Integer(port) }
end
settings = { url: "redis://mymaster/0", sentinels: sentinels, role: :master }
Sidekiq.configure_client { |config| config.redis = settings }
Sidekiq.configure_server { |config| config.redis = settings }

class Report
  include Sidekiq::Worker

  def perform(number)
    $stdout.write("done #{number}\n")
  end
end

unless Sidekiq.server?
  (0..).each do |number|
    begin
      Report.set(queue: "kept").perform_async(number)
      puts "enqueued #{number}"
      Report.perform_async(number)
    rescue StandardError => error
      puts "error: #{error.message}"
    end
    sleep 0.02
  end
end
