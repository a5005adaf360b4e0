# Sidekiq with a client and a worker process: sidekiq_app.rb PORT
# Prints a line per finished job until its input ends.

require "sidekiq"

ENV["APP_PORT"] ||= ARGV.fetch(0)
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
# The default timeouts are shorter than a failover on a busy machine.
place = { url: "redis://127.0.0.1:#{ENV["APP_PORT"]}", network_timeout: 600 }
Sidekiq.logger.level = Logger::WARN
Sidekiq.configure_client { |config| config.redis = place.dup }
Sidekiq.configure_server { |config| config.redis = place.dup }

class Record
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("done", number) }
  end
end

if $PROGRAM_NAME == __FILE__
  $stdout.sync = true
  worker = spawn("sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "1", out: :err)
  at_exit do
    Process.kill("KILL", worker)
    Process.wait(worker)
  end
  input = Thread.new { $stdin.read }
  (1..).each do |number|
    break unless input.alive?

    Record.perform_async(number)
    # A lost job is never reported, and a repeated one is reported in place of the next.
    done = Sidekiq.redis { |redis| redis.blpop("done", timeout: 0) }.last
    abort "job #{done} instead of #{number}" unless done == number.to_s
    puts number
  end
end
