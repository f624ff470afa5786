"""Indexes the rows of the outbox by their key."""

from typing import Any, ClassVar

from django.db import migrations

from chronosd.client.outbox.table import INDEX


def create_index(_: Any, schema_editor: Any) -> None:
    """Creates the index, if the database supports it and has the table."""
    connection = schema_editor.connection
    if connection.vendor in INDEX and "chronosd_outbox" in connection.introspection.table_names():
        schema_editor.execute(INDEX[connection.vendor], None)


class Migration(migrations.Migration):  # type: ignore[misc] # Django has no types
    """See `chronosd.client.outbox.table.INDEX`."""

    dependencies: ClassVar[list[Any]] = [("chronosd", "0001_initial")]
    operations: ClassVar[list[Any]] = [
        migrations.RunPython(create_index, migrations.RunPython.noop, hints={"model_name": "outboxtask"})
    ]
