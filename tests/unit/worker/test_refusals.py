"""Which tasks a `RateLimited` holds."""

from chronosd.worker.state.refusals import Refusals


def kind_holds(refusals, keys, hold_s=60):
    """Refuses a task of each key. Returns for how long each refusal holds the whole kind."""
    return [refusals.note_refusal(0, "crm", str(key), hold_s).get("crm") for key in keys]


def test_a_task_without_a_key_holds_its_kind():
    assert kind_holds(Refusals(), [""]) == [60]


def test_each_ten_new_keys_double_the_hold_of_the_kind_up_to_the_delay():
    assert kind_holds(Refusals(), range(35), hold_s=3) == [None] * 9 + [1] * 10 + [2] * 10 + [3] * 6


def test_another_outcome_ends_the_streak_and_known_keys_do_not_count():
    refusals = Refusals()
    kind_holds(refusals, range(9))
    refusals.note_other_outcome(0, "crm")
    assert kind_holds(refusals, [*range(18), *range(18)]) == [None] * 36
