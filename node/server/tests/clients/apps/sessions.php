<?php
// phpredis with locked sessions, a transaction and a script: sessions.php PORT
// Prints a line per round until its input ends.

function expect(string $what, $actual, $expected): void
{
    if ($actual !== $expected) {
        fwrite(STDERR, "$what: " . json_encode($actual) . " instead of " . json_encode($expected) . "\n");
        exit(1);
    }
}

set_error_handler(fn ($level, $message) => throw new ErrorException($message));
$port = (int) $argv[1];
ini_set('default_socket_timeout', '600');
ini_set('session.use_cookies', '0');
ini_set('session.cache_limiter', '');
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://127.0.0.1:$port");
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_expire', '600');

$redis = new Redis();
$redis->connect('127.0.0.1', $port);
$connection = $redis->rawCommand('CLIENT', 'ID');
$sha = $redis->script('load', "return redis.call('INCR', KEYS[1])");

stream_set_blocking(STDIN, false);
for ($round = 1; fgets(STDIN) !== false || !feof(STDIN); $round++) {
    session_id('visitor');
    session_start();
    expect('session', $_SESSION['visits'] ?? 0, $round - 1);
    $_SESSION['visits'] = $round;
    session_write_close();

    expect('transaction', $redis->multi()->incr('n')->rPush('log', $round)->exec(), [$round, $round]);
    expect('script', $redis->evalSha($sha, ['scripted'], 1), $round);
    fwrite(STDOUT, "$round\n");
}
// phpredis reconnects silently.
expect('connection', $redis->rawCommand('CLIENT', 'ID'), $connection);
