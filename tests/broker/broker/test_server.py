"""What a daemon announces."""

from chronosd.broker import server


def test_a_daemon_announces_more_queues_than_one_command_of_a_script_can_take(runner, ns):
    queues = {f"q{number}" for number in range(4_200)}
    runner.run(server.announce(ns, "host-1", 30, queues))
    assert runner.run(server.served_queues(ns, 0)) == queues
