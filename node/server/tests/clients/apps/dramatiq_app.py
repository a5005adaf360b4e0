"""Dramatiq."""

import time

import dramatiq
import place
from dramatiq.brokers.redis import RedisBroker
from redis.sentinel import Sentinel

if place.SENTINELS:
    broker = RedisBroker(client=Sentinel(place.SENTINELS, db=place.DB).master_for("mymaster"))
else:
    broker = RedisBroker(url=place.URL_WITH_LONG_TIMEOUT)
dramatiq.set_broker(broker)


@dramatiq.actor
def work(job: int) -> None:
    place.note("done", f"{job} {time.time():.3f}")


def put(job: int) -> str:
    return work.send(job).options["redis_message_id"]
