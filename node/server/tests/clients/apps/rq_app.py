"""RQ. Its worker reads the names in capitals: `rq worker --config rq_app`."""

from typing import Any

import place
from redis import Redis
from redis.backoff import ExponentialBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel
from rq import Queue

# A worker that loses its connection beside a job tries again. Without Sentinels that is redis-py's default.
options: dict[str, Any] = {"retry": Retry(ExponentialBackoff(cap=1, base=0.01), 10)}
if place.SENTINELS:
    SENTINEL = {"INSTANCES": place.SENTINELS, "MASTER_NAME": "mymaster", "DB": place.DB, "CONNECTION_KWARGS": options}
elif place.DEFAULTS:
    REDIS_URL = place.URL
else:
    REDIS_HOST, REDIS_PORT, REDIS_DB = place.HOST, place.PORT, place.DB


def work(job: int) -> int:
    place.run_job(job)
    return job


def client() -> Redis:
    if place.SENTINELS:
        return Sentinel(place.SENTINELS, db=place.DB, **options).master_for("mymaster")
    if place.DEFAULTS:
        return Redis.from_url(place.URL)
    return Redis(place.HOST, place.PORT, place.DB)


queue = Queue(connection=client())


def put(job: int) -> str:
    return queue.enqueue(work, job).id
