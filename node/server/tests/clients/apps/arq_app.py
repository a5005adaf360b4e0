"""arq. It works with asyncio."""

import asyncio
import time

import place
from arq import create_pool
from arq.connections import ArqRedis, RedisSettings
from redis.asyncio.retry import Retry
from redis.backoff import ExponentialBackoff
from redis.exceptions import ConnectionError, TimeoutError

settings = RedisSettings(
    host=place.SENTINELS or place.HOST,
    port=place.PORT,
    database=place.DB,
    sentinel=bool(place.SENTINELS),
    # Without these a worker ends with its connection.
    retry=Retry(ExponentialBackoff(cap=1, base=0.05), 20),
    retry_on_error=[ConnectionError, TimeoutError],
)
if place.DEFAULTS:
    settings = RedisSettings.from_dsn(place.URL)


async def work(_: dict[str, object], job: int) -> int:
    place.note("done", f"{job} {time.time():.3f}")
    return job


class WorkerSettings:
    functions = [work]
    redis_settings = settings
    # A job whose worker has ended is begun again ten seconds after this time.
    if not place.DEFAULTS:
        job_timeout = 5


loop = asyncio.new_event_loop()
pool: ArqRedis | None = None


async def enqueue(job: int) -> str:
    global pool
    pool = pool or await create_pool(settings)
    entry = await pool.enqueue_job("work", job)
    assert entry is not None
    return entry.job_id


def put(job: int) -> str:
    return loop.run_until_complete(enqueue(job))
