"""``concurrency: auto``: a worker starts as many tasks as there is CPU time and memory for.

Each resource has a rule without I/O, something that reads the kernel's figures, and a monitor that feeds the
one to the other while tasks run::

                CPU time, for sync handlers     memory, for all handlers
    rule        cpu_budget                      memory_budget, with the ``memory_needs`` of the kinds
    reading     sampler                         memory_gauge
    monitor     cpu_monitor                     memory_monitor

    governor    combines both monitors; ``build`` creates it
    stages      tells the attempts of a handler that waits apart
    allocator   makes glibc return freed memory to the system
    startup     lets a new process wait for the memory to start the application
    overload    with a fixed ``concurrency``, only reports that too many tasks compute
    proc, alarm access to /proc, and the monitors' timer

``cycle`` and ``start`` ask the governor, and ``held_tasks`` manages the tasks that it holds back.
"""
