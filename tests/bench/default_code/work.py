"""The two kinds of task that every queue runs. It imports nothing of chronosd."""

import io
import json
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
    import numpy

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


def computing(i: int) -> None:
    with _recorded(i):
        _request()
        with _recorded(i, _computations):
            if LOAD.makes_thumbnail:
                _make_thumbnail()
            elif LOAD.blas_threads is not None:
                numpy.linalg.svd(numpy.random.default_rng(i).random((400, 400)))
            elif LOAD.in_child:
                subprocess.run([sys.executable, "-IS", compute.__file__, str(LOAD.memory_mib)], check=True)
            else:
                compute.compute(LOAD.memory_mib)


def waiting(i: int) -> None:
    with _recorded(i):
        _request()
        if LOAD.wait_s and (i + 1) % LOAD.wait_every == 0:
            time.sleep(LOAD.wait_s)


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
