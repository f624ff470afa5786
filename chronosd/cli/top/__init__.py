"""``chronosd top``: ``data`` takes samples, ``view`` turns them into tables, ``layout`` fits those on the
screen, ``keyboard`` reads keys, and ``command`` repeats."""
