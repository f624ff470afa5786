"""The two kinds of task that every queue runs. It imports nothing of chronosd."""

import io
import json
import mmap
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import compute
from load import EVENT, Load

LOAD = Load(**json.loads(os.environ["PEERS_SHAPE"]))
URL = f"redis://127.0.0.1:{os.environ['PEERS_PORT']}/0"

if LOAD.request_s:
    import requests
if LOAD.makes_thumbnail:
    from PIL import Image
if LOAD.blas_threads is not None:
    os.environ["OMP_NUM_THREADS"] = str(LOAD.blas_threads or os.cpu_count())
if LOAD.blas_threads is not None or LOAD.uses_arrays or LOAD.uses_pandas:
    import numpy
if LOAD.uses_pandas:
    import pandas

with open("is_over", "rb") as _file:
    _is_over = mmap.mmap(_file.fileno(), 1, access=mmap.ACCESS_READ)
"""Set when a run's time is up. The remaining tasks are then empty, so that the backlog ends."""

_events, _computations = (
    os.open(name, os.O_WRONLY | os.O_APPEND | os.O_CREAT) for name in ("events", "computations")
)


@contextmanager
def _recorded(i, file=_events):
    attempt, has_returned = (i, os.getpid(), time.monotonic()), False
    os.write(file, EVENT.pack(*attempt, 0, has_returned))
    try:
        yield
        has_returned = True
    finally:
        os.write(file, EVENT.pack(*attempt, time.monotonic(), has_returned))


def _request() -> None:
    if LOAD.request_s:
        requests.get(LOAD.url, timeout=LOAD.timeout_s).raise_for_status()


def _make_thumbnail() -> None:
    with Image.open("photo.jpg") as photo:
        image = photo.convert("RGB")
    image.thumbnail((400, 400))
    image.save(io.BytesIO(), "JPEG")


def _make_photo() -> None:
    noise = [Image.effect_noise((750, 500), 60) for _ in "RGB"]
    Image.merge("RGB", noise).resize((3000, 2000)).save("photo.jpg", quality=90)


def _analyse_sales(i: int) -> None:
    random, rows = numpy.random.default_rng(i), 200_000
    sales = pandas.DataFrame(
        {
            "shop": random.integers(0, 1_000, rows),
            "price": random.random(rows),
            "count": random.integers(1, 9, rows),
        }
    )
    shops = pandas.DataFrame({"region": numpy.arange(1_000) % 20})
    for percent in range(12):
        sales["net"] = sales["price"] * sales["count"] * (1 - percent / 100) / 1.19
        sales["score"] = (sales["net"] - sales["net"].mean()) / sales["net"].std()
    sales[sales["score"].abs() < 2].join(shops, on="shop").groupby("region")["net"].sum()


def _smooth_series(i: int) -> None:
    values = numpy.random.default_rng(i).random(250_000)
    for _ in range(40):
        values = (numpy.roll(values, 1) + 2 * values + numpy.roll(values, -1)) / 4


def computing(i: int) -> None:
    with _recorded(i):
        if _is_over[0]:
            return
        _request()
        with _recorded(i, _computations):
            if LOAD.makes_thumbnail:
                _make_thumbnail()
            elif LOAD.blas_threads is not None:
                numpy.linalg.svd(numpy.random.default_rng(i).random((400, 400)))
            elif LOAD.uses_pandas:
                _analyse_sales(i)
            elif LOAD.uses_arrays:
                _smooth_series(i)
            elif LOAD.in_child:
                subprocess.run([sys.executable, "-IS", compute.__file__, str(LOAD.memory_mib)], check=True)
            else:
                compute.compute(LOAD.memory_mib)


def waiting(i: int) -> None:
    with _recorded(i):
        if _is_over[0]:
            return
        _request()
        if LOAD.wait_s and (i + 1) % LOAD.wait_every == 0:
            memory = b"x" * (LOAD.held_mib << 20)
            time.sleep(LOAD.wait_s)
            del memory


def main(app):
    """Enqueues the tasks, or prints what another function of the application returns."""
    if sys.argv[1] == "enqueue":
        if LOAD.makes_thumbnail:
            _make_photo()
        every = LOAD.compute_every
        app.enqueue(
            (app.computing if every and (i + 1) % every == 0 else app.waiting, i) for i in range(LOAD.tasks)
        )
    else:
        print(json.dumps(getattr(app, sys.argv[1])()))
