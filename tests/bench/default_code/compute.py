"""One computing task, as a function and as a program: a fixed amount of CPU time, with memory in use."""

import time

CPU_S, MEMORY = 0.5, 40 * 2**20


def compute():
    until = time.thread_time() + CPU_S
    memory = b"x" * MEMORY
    while time.thread_time() < until:
        sum(range(1_000))
    del memory


if __name__ == "__main__":
    compute()
