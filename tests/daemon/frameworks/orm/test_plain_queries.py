"""Ordinary reads let a waiting session return its connection, and nothing else does."""

import asyncio
from importlib import import_module

import pytest
import sqlalchemy as sa
from sqlalchemy import JSON, ForeignKey, String, func, orm, select
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import Mapped, mapped_column, relationship

from chronosd.handlers.libraries import scarce_connections
from chronosd.testing import run

pytestmark = [pytest.mark.databases, pytest.mark.parametrize("db", ["postgresql"], indirect=True)]
LOCK = func.pg_advisory_xact_lock(1)


class Base(orm.DeclarativeBase):
    pass


class Team(Base):
    __tablename__ = "teams"
    id: Mapped[int] = mapped_column(primary_key=True)
    people: Mapped[list[Person]] = relationship(back_populates="team")
    guests: Mapped[list[Person]] = relationship(secondary="visits")


class Person(Base):
    __tablename__ = "people"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]
    name: Mapped[str] = mapped_column(default="ada")
    notes: Mapped[str] = mapped_column(default="", deferred=True)
    is_active: Mapped[bool] = mapped_column(default=True)
    data = mapped_column(JSON, default={"a": {"b": 1}})
    tags = mapped_column(pg.JSONB, default=["a"])
    scores = mapped_column(pg.ARRAY(sa.Integer), default=[1])
    team_id = mapped_column(ForeignKey("teams.id"))
    team: Mapped[Team] = relationship(back_populates="people")
    extra = orm.query_expression()
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "person"}  # noqa: RUF012


class Manager(Person):
    __tablename__ = "managers"
    id: Mapped[int] = mapped_column(ForeignKey("people.id"), primary_key=True)
    budget: Mapped[int] = mapped_column(default=5)
    __mapper_args__ = {"polymorphic_identity": "manager"}  # noqa: RUF012


class Intern(Person):
    __mapper_args__ = {"polymorphic_identity": "intern"}  # noqa: RUF012


sa.Table(
    "visits",
    Base.metadata,
    sa.Column("team", ForeignKey("teams.id")),
    sa.Column("person", ForeignKey("people.id")),
)


class Locking(sa.ColumnClause):
    inherit_cache = True


@compiles(Locking)
def compile_lock(element, compiler, **options):
    return "pg_advisory_xact_lock(1)"


@pytest.fixture
def is_released(db):
    """A function that runs a query or a session's function, and returns whether the connection is free."""
    engine = sa.create_engine(db.url, pool_size=1)
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        session.add(Team(id=1, people=[Manager(id=1), Intern(id=2)]))

    def is_released(read, session_class=orm.Session):
        scoped, in_use = orm.scoped_session(orm.sessionmaker(engine, class_=session_class)), []

        async def connects():
            with engine.connect():
                in_use.append(engine.pool.checkedout() - 1)

        async def reads(task):
            scoped.execute(read).unique(id).all() if isinstance(read, sa.ClauseElement) else read(scoped())
            await asyncio.create_task(connects())
            scoped.rollback()

        assert not getattr(run(reads), "error", "")
        return in_use == [0]

    yield is_released
    Base.metadata.drop_all(engine)
    engine.dispose()


def test_ordinary_reads_release_their_connection(is_released):
    people, ids, other = select(Person), select(Person.id), orm.aliased(Person)
    tree = ids.cte(recursive=True)
    loaders = (orm.joinedload, orm.selectinload, orm.subqueryload, orm.immediateload)
    reads = {
        "get": lambda session: session.get(Person, 1),
        "refresh": lambda session: session.refresh(session.get(Manager, 1)),
        "lazy loads": lambda session: (session.get(Person, 1).team.people, session.get(Team, 1).guests),
        "deferred column": lambda session: session.get(Person, 1).notes,
        "subclass's column": lambda session: session.get(Person, 1).budget,
        "Query.count": lambda session: session.query(Person).filter_by(name="ada").count(),
        "Query.exists": lambda session: session.query(session.query(Person).exists()).scalar(),
        "Query.union": lambda session: session.query(Person.id).union(session.query(Team.id)).all(),
        "Query's slice": lambda session: session.query(Team).options(orm.joinedload(Team.people))[1:3],
        **{load.__name__: select(Team).options(load(Team.people), load(Team.guests)) for load in loaders},
        "contains_eager": people.join(Person.team).options(orm.contains_eager(Person.team)),
        "criteria": people.options(orm.with_loader_criteria(Person, lambda cls: cls.id > 0)),
        "relationship's criteria": select(Team).options(orm.selectinload(Team.people.and_(Person.id > 0))),
        "joined inheritance": select(Manager),
        "single inheritance": select(Intern),
        "with_polymorphic": select(orm.with_polymorphic(Person, "*", flat=True)),
        "selectin_polymorphic": people.options(orm.selectin_polymorphic(Person, [Manager])),
        "of_type": select(Team).join(Team.people.of_type(Manager)),
        "self-join": ids.outerjoin(other, other.id == Person.team_id),
        "count": people.join(Person.team).with_only_columns(func.count(Person.id.distinct())),
        "aggregates": select(func.sum(Person.id).label("n"), func.max(Person.id), func.avg(Person.id))
        .group_by(Person.name)
        .having(func.count().filter(Person.is_active) > 0)
        .order_by(sa.desc("n")),
        "window": select(func.min(Person.id).over(order_by=Person.id, rows=(-1, 0))),
        "exists": select(Team).where(Team.people.any(), ids.where(Person.team.has()).exists()),
        "union": sa.union_all(ids.limit(1), ids).order_by("id"),
        "from_statement": people.from_statement(select(Person.__table__)),
        "CTE": select(tree.union(select(tree.c.id))),
        "subqueries": select(ids.subquery(), ids.limit(1).scalar_subquery()),
        "lateral": select(Team.id).join(ids.lateral(), sa.true()),
        "case": select(sa.case((Person.id > 1, "a"), else_=sa.null()), func.coalesce(Person.id, 0)),
        "cast": select(sa.cast(Person.id, String), sa.type_coerce(Person.id, String) + "a"),
        "in_": ids.where(Person.id.in_([1]), Person.id.not_in(ids), sa.tuple_(Person.id, 1).in_([(1, 1)])),
        "conditions": ids.where(
            sa.or_(Person.name.ilike("a%"), Person.id.between(1, 2), ~Person.is_active),
            Person.is_active.is_not(False),
        ),
        "dates": select(sa.extract("year", func.now())),
        "JSON": ids.where(Person.data["a", "b"].as_integer() == 1, Person.tags.contains(["a"])),
        "arrays": select(Person.scores[1:2], pg.array([1])).where(Person.id == sa.any_(Person.scores)),
        "pagination": people.order_by(Person.name.collate("C").desc().nulls_last()).limit(5).offset(1),
        "ordered by a label": select(label := (Person.id + 1).label("next")).order_by(label).fetch(1),
        "DISTINCT ON": ids.ext(pg.distinct_on(Person.name)),
        "bundle": select(orm.Bundle("both", Person.id, Person.name)),
        "lambda": sa.lambda_stmt(lambda: select(Person)) + (lambda query: query.where(Person.id > 0)),
        "table": select(sa.table("teams", sa.column("id"))),
    }
    assert [name for name, read in reads.items() if not is_released(read)] == []


@pytest.mark.frameworks
def test_a_select_of_sqlmodel_releases_its_connection_unless_it_locks(is_released):
    import sqlmodel

    def executes(query):
        return is_released(lambda session: session.exec(query).all(), sqlmodel.Session)

    assert executes(sqlmodel.select(Person))
    assert executes(sqlmodel.select(Person.id, Person.name).where(sqlmodel.col(Person.id) > 0))
    assert not executes(sqlmodel.select(Person).with_for_update())


def test_a_query_with_an_unlisted_element_keeps_its_connection(is_released):
    ids = select(Person.id)
    queries = {
        "tstring": sa.tstring(t"SELECT pg_advisory_xact_lock({1})"),
        "tstring's columns": sa.tstring(t"SELECT pg_advisory_xact_lock({1})").columns(),
        "tstring as a condition": ids.where(sa.tstring(t"pg_try_advisory_xact_lock({1})")),
        "select in a tstring": sa.tstring(t"SELECT pg_advisory_xact_lock({ids.limit(1).scalar_subquery()})"),
        "subclass": select(Locking("lock")),
        "prefix": ids.prefix_with("pg_advisory_xact_lock(1),"),
        "values": select(sa.values(sa.column("a"), name="v").data([(func.pg_try_advisory_xact_lock(1),)])),
        "loader option": select(Person).options(orm.with_expression(Person.extra, LOCK)),
        "lambda": sa.lambda_stmt(lambda: select(Person).with_for_update()),
        "from_statement": select(Person).from_statement(select(Person.__table__).with_for_update()),
        "added CTE": ids.add_cte(sa.delete(Team).where(False).cte()),
    }
    assert [name for name, query in queries.items() if is_released(query)] == []


def test_each_listed_class_exists(db):
    for module, names in scarce_connections._HARMLESS.items():
        assert {getattr(import_module(module), name).__module__ for name in names.split()} == {module}
