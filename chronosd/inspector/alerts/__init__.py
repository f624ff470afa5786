"""The key ``alerts``: one message when a problem of ``doctor`` begins, and one when it ends.

An alert needs no queue and no worker. At each interval, every daemon forks a process for one *pass*, which
stores the problems that only its own host can see. One daemon, the *leader*, holds a lease. Its pass also
examines Redis, compares all problems with the *alert state*, which records those that were reported, and
sends the difference.

While Redis is unreachable, the last leader reports the outage from an alert state in its memory. That daemon
may have died with the server, so another one, the *backup leader*, also reports a long outage. A pass that
fails for another reason is reported likewise. Its daemon also publishes the failure, which voids its lease.

::

    watch            runs one pass
    selection        chooses the findings that are worth a message, and strips them of the application's text
    state            decides which problems have begun, grown or ended, and when each URL gets a message
    store            the hash in Redis that the daemons share
    message          composes the text of a message
    delivery         hands a message to the Apprise process, for each URL
    apprise_process  sends with Apprise, in an interpreter that no tracer reaches
"""
