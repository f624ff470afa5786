"""Converts arguments, results, steps and cursors to JSON and back, so that they arrive equal.

Nothing here depends on handlers or Redis. Start with ``round_trip``::

    round_trip        encodes a value, reads it back as the receiver will, and compares the two
    payload           writes and reads the JSON
    binary            the JSON form of bytes that are not UTF-8
    unset_fields      marks the fields of a model that were never set
    fingerprint       recognises equal arguments whose JSON differs
    payload_checks    finds the parts of a value that JSON cannot represent
    payload_size      rejects an oversized value before it is serialised
    hints             reduces a type hint to its plain form, without aliases
    plain_types       checks values of the usual types without pydantic
    readers           reads JSON as a declared type
    writers           runs the application's serializers in a declared type
    written_form      lets a type read its own JSON if pydantic writes it in another form
    known_keys        finds the keys of JSON that a type drops
    entered           reads JSON that an operator has entered, without rounding its numbers
    digits            gives the decimals in that JSON their entered digits
    table_rows        loads and validates the rows of SQLModel's tables
    differences       reports where and why two values differ
    opaque            the argument that carries the original message of a Celery task
    masks             masks the secrets in arguments and results for display
    preview           shortens arguments and results for display
    serializers       reads a class's fields: their types, and which are excluded or have a serializer
"""
