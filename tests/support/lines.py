"""Reading output that another process is still writing."""


def complete_lines(text):
    """The lines that end in a newline. ``splitlines`` would also return a half-written last line."""
    return text.split("\n")[:-1]
