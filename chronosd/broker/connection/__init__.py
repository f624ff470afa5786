"""Connections to Redis: URLs, addresses, timeouts and error replies.

Runners send the commands of :mod:`chronosd.broker` without knowing their meaning. The ``sync_*`` modules
serve blocking callers, and the ``async_*`` modules serve callers on an event loop. From the caller to the
socket::

    runners                              chooses a runner for a URL
    sync_runner, async_runner            send many commands in one round trip, and resend them if that is safe
    sync_cluster, async_cluster          the same for a Redis Cluster, with one runner per node
    cluster                              maps keys to nodes, and tracks unresponsive nodes
    pool                                 limits the number and idle time of blocking callers' connections
    sync_connection, async_connection    one logged-in connection, with one deadline per call
    tracking                             a connection on which the server reports writes
    redis_py                             connects and logs in; the only module that imports redis-py
    sentinel                             asks sentinels for the current primary
    credentials, tls                     the login and the TLS context of a new connection
    handshake                            explains a closed TLS handshake, and decides whether to retry it
    target                               a parsed URL, and the commands that follow the login
    addresses                            resolves host names
    replies                              interprets error replies, and finds the scripts that the server lacks

``probe`` finds a responsive address for the supervisor, which must never block on a name lookup or a server.
"""
