"""Common idioms of SQLAlchemy's manual and of applications give in a task what they give in a plain script.

Each idiom runs twice, and begins with the entry "old" of 50 cents.
"""

from contextlib import contextmanager

from sqlalchemy import delete, event, func, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import scoped_session, selectinload, sessionmaker

from tests.support.apps.ledger_models import Entry, Line


def query_property(scoped):
    class Model:  # as in Flask's pattern for SQLAlchemy
        query = scoped.query_property(lambda _, session: session.query(Entry))

    Model.query.filter_by(name="old").one().cents += 1
    scoped.commit()
    return Model.query.count()


def begin_block(scoped):
    with scoped() as session, session.begin():
        session.get_one(Entry, "old").cents *= 2


def session_scope(scoped):
    @contextmanager
    def scope():
        try:
            yield scoped()
            scoped.commit()
        finally:
            scoped.remove()

    for _ in range(2):
        with scope() as session:
            session.get_one(Entry, "old").cents += 5


def get_or_create(scoped):
    try:
        scoped.add(Entry(name="new"))
        scoped.commit()
    except IntegrityError:
        scoped.rollback()
        return scoped.get_one(Entry, "new").name
    return "created"


def savepoints(scoped):
    skipped = []
    for text in ("a", "b", "a"):
        try:
            with scoped.begin_nested():
                scoped.execute(insert(Line).values(text=text))
        except IntegrityError:
            skipped.append(text)
    scoped.commit()
    return skipped


def dry_run(scoped):
    count = scoped.execute(delete(Entry)).rowcount
    scoped.rollback()
    return count


def bulk_statements(scoped):
    first = scoped.scalar(select(func.count()).select_from(Line))
    texts = scoped.scalars(
        insert(Line).returning(Line.text), [{"text": f"{first + n}"} for n in range(2)]
    ).all()
    scoped.execute(update(Entry), [{"name": "old", "cents": first}])
    scoped.commit()
    return sorted(texts)


def merge(scoped):
    row = scoped.merge(Entry(name="merged", cents=3))
    is_new = row in scoped.new
    scoped.commit()
    return is_new, row.cents


def cascade_and_eager_load(scoped):
    row = scoped.scalars(select(Entry).options(selectinload(Entry.lines))).one()
    row.lines = [Line(text=f"after {[line.text for line in row.lines]}")]
    scoped.commit()
    return [line.text for line in row.lines]


def session_with_arguments(scoped):
    session = scoped(autoflush=False)
    session.add(Entry(name="pending"))
    names = session.scalars(select(Entry.name).execution_options(yield_per=1)).all()
    scoped.remove()
    return names, scoped.registry.has()


def commit_hook(scoped):
    sent = []
    event.listen(scoped(), "after_commit", lambda session: sent.append(session.info.pop("mail")))
    scoped.info["mail"] = scoped.get_one(Entry, "old", with_for_update=True).name
    scoped.commit()
    return sent


def returns_after_a_savepoint_is_rolled_back(scoped):
    try:
        with scoped.begin_nested():
            scoped.execute(update(Entry).values(cents=Entry.cents + 1))
            scoped.execute(insert(Line).values(text="the payment's id"))
    except IntegrityError:
        return "already paid"
    scoped.commit()
    return "paid"


IDIOMS = [
    *(query_property, begin_block, session_scope, get_or_create, savepoints, dry_run, bulk_statements, merge),
    *(cascade_and_eager_load, session_with_arguments, commit_hook, returns_after_a_savepoint_is_rolled_back),
]


def test_idioms_give_what_they_give_in_a_plain_script(db, error_of):
    scoped = scoped_session(sessionmaker(db.engine))

    def effects(idiom, call):
        with db.engine.begin() as connection:
            connection.execute(delete(Line))
            connection.execute(delete(Entry))
        db.insert("old", 50)
        results = []
        for _ in range(2):
            assert not call(lambda task: results.append(idiom(scoped))), idiom
        return results, db.names(), db.column(Entry.cents), db.column(Line.text), db.engine.pool.checkedout()

    def as_script(job):
        job(None)
        scoped.remove()  # as the end of its process would

    def as_async_task(job):
        async def handler(task):
            job(task)

        return error_of(handler)

    for idiom in IDIOMS:
        assert effects(idiom, as_script) == effects(idiom, error_of) == effects(idiom, as_async_task), idiom
