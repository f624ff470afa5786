"""Questions that both ``chronosd help`` and the site's search must answer with their first result."""

QUESTIONS = {
    "cancel running task": "How do I cancel",
    "queue length": "How do I get a queue's length",
    "retry a failed job": "How do I retry a failed task",
    "load a model once": "model",
    "flush queue": "How do I clear a queue",
    "how to get the return value of a job?": "How do I get a task's result",
    "run a periodic task now": "now, by hand",
    "p95 per kind": "How long does each kind",
    "which breaking changes affect me": "Which breaking changes",
    "avoid charging a card twice on retry": "How do I resume a workflow",
    "run code at worker startup": "to load a model",
    "use Depends in a task": "Use Depends",
    "sentinel": "Sentinel",
    "does it support RabbitMQ?": "Not available",
    "can I use SQS as the broker?": "Not available",
    "does it run on Windows?": "Not available",
    "pickle serializer": "Not available",
    "broadcast to all workers": "Not available",
    "is there a REST API?": "Not available",
}
"""Maps each question to a part of the answer's heading."""
