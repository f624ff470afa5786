"""The tables of the tests with SQLAlchemy's ORM."""

from sqlalchemy import ForeignKey
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entries"
    name: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int] = mapped_column(default=0)
    status: Mapped[str] = mapped_column(default="")
    lines: Mapped[list[Line]] = relationship(back_populates="entry", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str] = mapped_column(unique=True)
    entry_name: Mapped[str | None] = mapped_column(ForeignKey("entries.name"))
    entry: Mapped[Entry | None] = relationship(back_populates="lines")
