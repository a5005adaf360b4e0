"""Increments a counter with redis-py. Any error is fatal.

Arguments: the port, and `server` or `cluster`.
"""

import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

port, mode = int(sys.argv[1]), sys.argv[2]
if mode == "cluster":
    client = redis.RedisCluster("127.0.0.1", port, protocol=3)
else:
    # Retries would hide a closed connection.
    client = redis.Redis("127.0.0.1", port, protocol=3, retry=Retry(NoBackoff(), 0))

count = 0
while True:
    count += 1
    assert client.incr("{n}redis-py") == count
    time.sleep(0.005)
