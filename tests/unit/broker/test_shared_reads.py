"""Operations share round trips of a bounded load."""

import pytest

from chronosd.broker.commands import redis_command, send
from chronosd.broker.shared_reads import SharedRead, together
from chronosd.errors import BrokerRefused


def drive(operation):
    """Answers each command with its key. Returns the result, and the keys of each round trip."""
    trips, replies = [], None
    try:
        while True:
            commands = operation.send(replies)
            trips += [[command.words[1] for command in commands]] if commands else []
            replies = [
                BrokerRefused("no") if command.words[1] == "bad" else command.parse(command.words[1])
                for command in commands
            ]
    except StopIteration as end:
        return end.value, trips


def read(*keys):
    found = []
    for key in keys:
        found.append((yield from send(redis_command("GET", key))))
    return found


def read_at_once(name, count):
    return len((yield [redis_command("GET", f"{name}{number}") for number in range(count)]))


def test_results_keep_the_order_of_the_operations():
    results, trips = drive(together([read("a", "b"), read(), together([read("c"), read("d")])]))
    assert (results, trips) == ([["a", "b"], [], [["c"], ["d"]]], [["a", "c", "d"], ["b"]])
    assert drive(together([])) == ([], [])


def test_a_round_trip_is_bounded_but_never_splits_the_commands_of_one_step():
    counts = [3000, 3000, 2000, 6000]
    results, trips = drive(together(map(read_at_once, "abcd", counts, strict=False)))
    assert (results, list(map(len, trips))) == (counts, [5000, 3000, 6000])


def test_equal_requests_are_sent_once_and_parsed_for_each_operation():
    reads = [send(redis_command("GET", "Key", parse=parse)) for parse in (str.lower, str.upper)]
    assert drive(together(reads)) == (["key", "KEY"], [["Key"]])


def test_a_shared_read_is_made_once_even_for_an_operation_that_asks_later():
    shared = SharedRead(lambda: read("a", "b"))

    def later():
        yield from read("c")
        return (yield from shared.get())

    assert drive(together([later(), shared.get()])) == ([["a", "b"]] * 2, [["c", "a"], ["b"]])


def test_an_error_ends_all_operations_and_leaves_their_shared_read_to_others():
    shared = SharedRead(lambda: read("a", "b"))
    with pytest.raises(BrokerRefused) as _kept:  # its traceback keeps the operations alive
        drive(together([read("bad"), shared.get()]))
    assert next(shared.get())[0].words == ("GET", "a")
