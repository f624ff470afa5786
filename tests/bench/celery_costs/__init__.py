"""What the move from Celery costs: `python -m tests.bench.celery_costs [PART...]`.

    bytes      the server's memory for each pending task
    bytecodes  the bytecodes of one call of `delay`
    cpu        the CPU time of that call in the producer and in the server; needs an idle machine
    workers    the memory of a daemon, and of its console
    web        the memory of a web process that sends tasks
    idle       the CPU time and memory of an idle daemon with beat and the console; needs an idle machine
    burst      the time for a burst with autoscaling, and the memory afterwards; needs an idle machine
    help       the CPU time of `--help`

Each line of the output begins with Celery's figure, and gives the others also as multiples of it. Both
systems run in one environment, which has only Celery, Django and chronosd's dependencies, including hiredis.
The modules describe the methods, and code/ has the application.
"""
