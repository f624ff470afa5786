"""A retry that continues its task has the effects of Celery's new message."""

PROGRAM = """
@app.task
def add(x, y):
    return x + y

@app.task
def total(values):
    return sum(values)

@signals.task_retry.connect
def on_retry(request, **_):
    note("retry", request.id)

def after_stored_retry(request):
    '''Celery sends a retry before it stores the state RETRY, which could overwrite the final one.'''
    while len(notes("retry", request.id)) < request.retries:
        time.sleep(0.01)

@app.task(bind=True)
def changes(self, seen):
    request = self.request
    after_stored_retry(request)
    info = request.delivery_info
    seen = [*seen, [request.retries, info["priority"], bool(info.get("redelivered")), request.get("tenant")]]
    if request.retries < 2:
        raise self.retry(args=[seen], countdown=0, priority=3 * (request.retries + 1))
    return seen

@app.task(bind=True, autoretry_for=(OSError,), max_retries=30, default_retry_delay=0)
def fails(self, times):
    after_stored_retry(self.request)
    if self.request.retries < times:
        raise OSError("down")
    return self.request.retries

@app.task(bind=True)
def expires(self):
    raise self.retry(countdown=1, expires=0.5)

@app.task(bind=True)
def dies_at_its_retry(self):
    note("start", self.request.id)
    after_stored_retry(self.request)
    if not self.request.retries:
        raise self.retry(countdown=0)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_retries_end_as_under_celery(deploy):
    side = deploy(PROGRAM, workers=2).start()
    found = side.script("""
        results = {
            "changes": changes.apply_async([[]], headers={"tenant": "acme"}),
            "more than 25": fails.delay(27),
            "too many": fails.delay(31),
            "chain": (fails.s(4) | add.s(10)).delay(),
            "chord": chord([fails.s(2), fails.s(3)])(total.s()),
            "expires": expires.delay(),
            "dies": dies_at_its_retry.apply_async(task_id="dies"),
        }
        found = {name: outcome(result) for name, result in results.items()}
    """)
    assert found == {
        "changes": ["SUCCESS", [[0, 0, False, "acme"], [1, 3, False, "acme"], [2, 6, False, "acme"]]],
        "more than 25": ["SUCCESS", 27],
        "too many": ["FAILURE", "OSError"],
        "chain": ["SUCCESS", 14],
        "chord": ["SUCCESS", 5],
        "expires": ["REVOKED", "TaskRevokedError"],
        "dies": ["FAILURE", "WorkerLostError"],
    }
    assert len(side.notes("start", "dies")) == 2
