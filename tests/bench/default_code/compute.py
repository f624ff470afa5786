"""One computing task, as a function and as a program: a fixed amount of CPU time, with memory in use."""

import sys
import time

CPU_S = 0.5


def compute(memory_mib):
    until = time.thread_time() + CPU_S
    memory = b"x" * (memory_mib << 20)
    while time.thread_time() < until:
        sum(range(1_000))
    del memory


if __name__ == "__main__":
    compute(int(sys.argv[1]))
