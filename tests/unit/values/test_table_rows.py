"""A row of an SQLModel table arrives with the declared types, although its class validates nothing."""

from datetime import date
from decimal import Decimal
from functools import cache

import pytest
from pydantic import BaseModel

from chronosd import handler
from chronosd.handlers.outcome import Rejected, Succeeded
from chronosd.testing import RecordingClient
from chronosd.values.round_trip import encode_as, reader_of
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture
from tests.support.rigs.attempts import Attempts

pytestmark = pytest.mark.frameworks

DUE = date(2027, 2, 28)


@cache
def invoice_class():
    from sqlmodel import Field, Relationship, SQLModel

    class Item(SQLModel, table=True):
        id: int | None = Field(default=None, primary_key=True)
        invoice_id: int = Field(foreign_key="invoice.id")
        invoice: "Invoice" = Relationship(back_populates="items")

    class Invoice(SQLModel, table=True):
        id: int = Field(default=None, primary_key=True)
        due: date
        total: Decimal = Field(default=Decimal(0), decimal_places=2)
        note: str = Field(default=None, nullable=True)
        items: list[Item] = Relationship(back_populates="invoice")

    return Invoice


@pytest.fixture
def invoice():
    return invoice_class()


@pytest.fixture
def session(invoice):
    from sqlmodel import Session, create_engine

    engine = create_engine("sqlite://")
    invoice.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(invoice(id=1, due=DUE, total=Decimal("12.50")))
        session.commit()
        yield session
    engine.dispose()


def test_a_step_s_row_has_its_types_in_every_attempt_and_can_be_saved(invoice, session, caplog):
    found = []

    def load() -> invoice:
        return session.get_one(invoice, 1)

    def remind(task):
        found.append(row := task.step("load", load))
        task.sleep("pause", 60)
        row.note = "reminded"
        session.merge(row)
        session.commit()

    assert Attempts(remind).until_awake() == Succeeded()
    assert [(type(row), row.due, str(row.total)) for row in found] == [(invoice, DUE, "12.50")] * 2
    assert (session.get_one(invoice, 1).note, caplog.records) == ("reminded", [])


def test_rows_in_arguments_and_in_other_models_have_their_types(invoice):
    class Report(BaseModel):
        rows: list[invoice | None]

    @handler("due", retention="1h")
    def due(row: invoice) -> bool:
        return row.due == DUE

    client = RecordingClient(inline=True)
    assert client.result(client.enqueue(due.bind(invoice(due=DUE)))) is True
    report = reader_of(Report)(encode_as(Report, Report(rows=[invoice(due=DUE), None]), "args", 10**6))
    assert (report.rows[0].due, report.rows[1]) == (DUE, None)


def test_a_row_that_does_not_fit_its_class_is_an_error(invoice):
    def undated() -> invoice:
        return invoice(due=None)

    outcome = Attempts(lambda task: task.step("load", undated).due).one()
    assert isinstance(outcome, Rejected)
    assert "not a valid Invoice: due: Input should be a valid date" in outcome.error


def test_a_row_that_a_commit_has_expired_arrives_whole_or_is_an_error(invoice, session):
    def save(closes) -> list[invoice]:
        session.add(row := invoice(due=DUE, note="new"))
        row.items.append(invoice.items.mapper.class_())
        session.commit()
        if closes:
            session.close()
        else:
            assert row.items[0].invoice is row
            session.expire(row, ["note"])
        return [row]

    assert Attempts(lambda task: task.step("save", save, False)[0].note).one() == Succeeded(b'"new"')
    outcome = Attempts(lambda task: task.step("save", save, True)[0].note).one()
    assert isinstance(outcome, Rejected)
    assert "result[0].id is not loaded; refresh the row after the commit" in outcome.error
