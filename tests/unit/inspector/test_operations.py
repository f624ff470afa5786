"""The sentences that commands and the console share."""

import pytest

from chronosd.inspector import Cancellation
from chronosd.inspector.operations import cancellation_in_words


@pytest.mark.parametrize(
    ("tasks", "sentence"),
    [
        (1, "cannot be cancelled: it has already finished"),
        (2, "cannot be cancelled: they have already finished"),
    ],
)
def test_the_result_of_a_cancellation_agrees_with_the_number_of_tasks(tasks, sentence):
    assert cancellation_in_words(Cancellation.ENDED, tasks) == sentence
    assert not any("{" in cancellation_in_words(done, tasks) for done in Cancellation)
