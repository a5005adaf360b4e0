"""Celery: Redis is its broker and keeps its results."""

import place
from celery import Celery

if place.SENTINELS:
    url = ";".join(f"sentinel://{host}:{port}/{place.DB}" for host, port in place.SENTINELS)
    options: dict[str, object] = {"master_name": "mymaster"}
else:
    url, options = place.URL, {}

app = Celery("celery_app", broker=url, backend=url)
if not place.DEFAULTS:
    app.conf.result_backend_transport_options = options
    # A worker tries again to store a result if it loses its connection meanwhile.
    app.conf.result_backend_always_retry = True
    # A worker that loses its connection can leave jobs behind. They are delivered again after this time.
    app.conf.broker_transport_options = options | {"visibility_timeout": 30, "unacked_restore_throttle": 1}


@app.task
def work(job: int) -> int:
    place.run_job(job)
    return job


def put(job: int) -> str:
    return work.delay(job).id


def result(token: str) -> object:
    return app.AsyncResult(token).result
