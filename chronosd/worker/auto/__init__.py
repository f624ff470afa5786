"""Implements ``concurrency: auto``: a worker starts only the tasks for which it has CPU time and memory.

Each resource has a rule (its *budget*) that performs no I/O, a module that reads the kernel's figures, and a
monitor that passes those figures to the rule while tasks run::

                CPU time, for sync handlers     memory, for all handlers
    rule        cpu_budget                      memory_budget, with the ``memory_needs`` of the kinds
    reading     sampler                         memory_gauge
    monitor     cpu_monitor                     memory_monitor

    governor    combines both monitors; ``build`` creates it
    stages      distinguishes the successive attempts of a handler that waits
    allocator   makes glibc return freed memory to the system
    startup     lets a new process wait for the memory to start the application
    overload    with a fixed ``concurrency``, only reports that too many CPU-bound tasks run
    proc, alarm access to /proc, and the monitors' timer

``cycle`` and ``start`` ask the governor, and ``held_tasks`` manages the tasks that it holds back.

An in-process ``Worker`` leaves the allocator alone, and does not know what other processes have reserved. It
cannot tell your application's allocations from those of the running tasks, and counts them all for the tasks.
"""
