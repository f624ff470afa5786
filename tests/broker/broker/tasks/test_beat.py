"""The lease of an adapter's scheduler."""

import pytest

from chronosd.broker.commands import redis_command, send
from chronosd.broker.tasks.beat import lease_beat, note_refusal
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def ask(client):
    def ask(owner, verb, length_s=LONG_S, **values):
        key = client.core.namespace.beat("shop")
        return client.core.drive(send(lease_beat(key, owner, verb, length_s=length_s, **values)))

    return ask


def test_the_state_passes_to_the_next_holder_and_a_former_one_cannot_change_it(ask):
    assert ask("a", "take") == ask("a", "take") == (True, "", "", "")
    ask("a", "keep", leader="A", state="first")
    assert ask("b", "take") == (False, "A", "", "")
    ask("a", "keep", 0)
    assert ask("b", "take") == (True, "", "first", "")
    assert ask("c", "take") == (False, "", "", "")
    ask("b", "keep", 0)
    assert not ask("a", "keep", state="outdated").is_held
    assert ask("c", "take").state == "first"


def test_an_expired_lease_is_kept_if_no_other_has_taken_it_but_a_lost_one_is_not(ask):
    assert not ask("a", "keep").is_held
    ask("a", "take", 0)
    assert ask("a", "keep").is_held


def test_a_lease_from_before_the_clock_was_set_back_is_void(ask):
    ask("a", "take", 100 * LONG_S)
    assert ask("b", "take").is_held


def test_seizing_displaces_the_holder_and_deletes_the_state(ask):
    ask("a", "take", state="first")
    ask("outside", "seize", leader="O")
    assert ask("a", "keep") == ask("b", "take") == (False, "O", "", "")
    ask("outside", "seize", 0.001)
    wait_until(lambda: ask("b", "take") == (True, "", "", ""))


def test_a_stage_is_shown_only_while_its_owner_holds_the_lease(ask, client):
    ask("a", "take", stage="production")
    ask("a", "keep")
    assert ask("b", "take", stage="staging").stage == "production"
    key = client.core.namespace.beat("shop")
    client.core.drive(send(redis_command("HSET", key, "owner", "c")))  # as version 0.8 takes it
    assert ask("b", "take", stage="staging") == (False, "", "", "")


def test_only_a_refused_stage_waits_after_the_end_of_a_lease(ask, client):
    ask("a", "take", stage="production")
    client.core.drive(send(note_refusal(client.core.namespace.beat("shop"), "staging")))
    ask("a", "keep", 0, leader="A")
    assert ask("b", "take", stage="staging") == (False, "", "", "production")
    assert ask("c", "take", stage="renamed").is_held
    ask("c", "keep", 0)
    wait_until(lambda: ask("b", "take", stage="staging", reserved_s=0.05).is_held)
    ask("b", "keep", 0)
    assert ask("d", "take", stage="staging").is_held  # it is no longer refused
