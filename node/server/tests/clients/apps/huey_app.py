"""Huey."""

import time

import place
from huey import RedisHuey
from redis.sentinel import Sentinel

if place.SENTINELS:
    client = Sentinel(place.SENTINELS, db=place.DB).master_for("mymaster")
    huey = RedisHuey("app", connection_pool=client.connection_pool)
else:
    huey = RedisHuey("app", url=place.URL_WITH_LONG_TIMEOUT)


@huey.task()
def work(job: int) -> int:
    place.note("done", f"{job} {time.time():.3f}")
    return job


def put(job: int) -> str:
    return work(job).id
