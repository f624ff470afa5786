"""A model arrives with the ``model_fields_set`` that it was sent with."""

import json
from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Discriminator,
    Field,
    RootModel,
    Tag,
    field_validator,
    model_validator,
)

from chronosd import Chain, DuplicateTask, Group, Kind, Task, current_task, handler
from chronosd.client.draft import Drafter
from chronosd.testing import RecordingClient
from chronosd.values.round_trip import encode_as, reader_of
from chronosd.values.unset_fields import with_unedited_marks
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture


class Address(BaseModel):
    city: str | None = None
    floor: int = 0


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    address: Address | None = None


class Cat(BaseModel):
    type: Literal["cat"] = "cat"


class Dog(BaseModel):
    type: Literal["dog"] = "dog"
    id: UUID = Field(default_factory=uuid4)
    tags: list[str] = []
    nick_name: str = Field("", serialization_alias="nickName")


@dataclass
class Change:
    patch: Patch


PATCH = Patch(email=None, address=Address(floor=0))
SET = {"email": None, "address": {"floor": 0}}


def set_in(model):
    return model.model_dump(exclude_unset=True)


def sent(declared, value):
    return reader_of(declared)(encode_as(declared, value, "args", 10**6))


@pytest.fixture
def client():
    return RecordingClient(inline=True)


@pytest.fixture
def seen():
    return []


@pytest.fixture
def update(seen):
    @handler("update", retention="1h")
    def update(patch: Patch, photo: bytes = b"") -> Patch:
        seen.append(set_in(patch))
        return patch

    return update


def test_an_argument_and_a_result_keep_their_set_fields(update, client, seen):
    assert set_in(client.result(client.enqueue(update.bind(PATCH)), type=Patch)) == SET
    client.enqueue(update.bind(PATCH, b"\xff"))
    assert seen == [SET, SET]


def test_a_call_by_name_keeps_them_also_in_a_workflow(update, client, seen):
    client.enqueue("update", {"patch": PATCH})
    client.enqueue_chain(Chain().then("update", {"patch": PATCH}).then("update", {"patch": Patch(name="a")}))
    assert seen == [SET, SET, {"name": "a"}]


def test_steps_signals_and_earlier_results_keep_them(update, client, seen):
    def load() -> Patch:
        return PATCH

    @handler("wait")
    def wait() -> None:
        task = current_task()
        values = task.step("load", load), task.wait_for("patch", timeout=60, type=Patch)
        seen.extend(map(set_in, values))

    @handler("after")
    def after() -> None:
        seen.extend(map(set_in, current_task().prev_result(list[Patch])))

    client.signal(client.enqueue(wait.bind()), "patch", PATCH)
    client.enqueue_group(Group().add(update.bind(PATCH)).on_complete(after.bind()))
    assert seen == [SET] * 4


def test_the_arguments_of_a_kind_keep_them(client, seen):
    kind = Kind("patch", Patch)

    @kind.handler
    def patch(task: Task[Patch]):
        seen.append(set_in(task.args))

    client.enqueue(kind, PATCH)
    assert seen == [SET]


def test_each_model_in_a_container_keeps_its_own():
    patches = [Patch(name=None), Patch(email=None), Patch()] * 10
    expected = [{"name": None}, {"email": None}, {}] * 10
    assert list(map(set_in, sent(list[Patch], patches))) == expected
    assert list(map(set_in, sent(dict[int, Patch], dict(enumerate(patches))).values())) == expected
    assert set_in(sent(RootModel[list[Patch]], RootModel[list[Patch]](patches))) == expected
    assert set_in(sent(Change, Change(PATCH)).patch) == SET


def test_a_validator_may_sort_a_list():
    by_floor = Annotated[list[Address], AfterValidator(lambda found: sorted(found, key=lambda a: a.floor))]
    arrived = sent(by_floor, [Address(floor=2), Address(city="Ulm")])
    assert list(map(set_in, arrived)) == [{"city": "Ulm"}, {"floor": 2}]


def test_an_unset_field_keeps_its_value():
    dog = Dog()
    dog.tags.append("good")
    arrived = sent(Annotated[Cat | Dog, Field(discriminator="type")], dog)
    assert (arrived, arrived.model_fields_set) == (dog, set())


def test_an_edited_copy_keeps_the_marks_of_unchanged_fields_and_items():
    stored = encode_as(list[Address], [Address(city="Ulm"), Address(floor=2)], "args", 10**6)

    def edited(text):
        return list(map(set_in, reader_of(list[Address])(with_unedited_marks(stored, text).encode())))

    assert edited('[{"city": "Ulm", "floor": 1}, {"city": null, "floor": 3}]') == [
        {"city": "Ulm", "floor": 1},
        {"floor": 3},
    ]
    assert edited('[{"city": null, "floor": 2}]') == [{"floor": 2}]
    assert "0.1000000000000000001" in with_unedited_marks(stored, '[{"floor": 0.1000000000000000001}]')


def test_text_that_looks_like_a_mark_is_unchanged():
    for text in ('"email"\t:', '"email":', "{"):
        assert list(map(set_in, sent(list[Patch], [Patch(name=text), Patch()]))) == [{"name": text}, {}]


def test_other_readers_get_every_field_and_unique_keeps_its_digest(update):
    of_go = b'{"name":null,"email":null,"address":{"city":null,"floor":0}}'
    drafter = Drafter("chronos", 1000)
    for kind in ("patch", Kind("patch", Patch)):
        assert drafter.draft(kind, PATCH, unique=60).digest == sha256(of_go).hexdigest()

    client = RecordingClient()
    client.enqueue(update.bind(PATCH), unique=60)
    assert json.loads(client.enqueued[0].payload) == {"patch": json.loads(of_go)}
    with pytest.raises(DuplicateTask):
        client.enqueue(update.bind(Patch.model_validate_json(of_go)), unique=60)


class Contact(BaseModel):
    name: str = None
    email: str | None = None
    phones: list[str] = Field(default_factory=list)
    type: Literal["contact"] = "contact"
    id: UUID = Field(default_factory=uuid4)

    @field_validator("email")
    @classmethod
    def lowered(cls, email):
        return email.lower()

    @field_validator("phones")
    @classmethod
    def not_empty(cls, phones):
        assert phones
        return phones


def test_validators_get_no_default_of_an_unset_field(client, seen, caplog):
    @handler("contact", retention="1h")
    def contact(patch: Contact) -> Contact:
        seen.append((patch, set_in(patch)))
        return current_task().step("echo", echo, patch)

    def echo(patch) -> Contact:
        return patch

    for patch, given in [(Contact(name="a"), {"name": "a"}), (Contact(email="A@b"), {"email": "a@b"})]:
        seen.clear()
        results = [
            client.enqueue(contact.bind(patch)),
            client.enqueue("contact", {"patch": patch}, retention="1h"),
        ]
        assert seen == [(patch, given)] * 2
        assert [set_in(client.result(result, type=Contact)) for result in results] == [given] * 2
    assert not caplog.records


@pytest.mark.parametrize(
    "declared",
    [Contact | None, Address | Contact, Cat | Contact, Annotated[Cat | Contact, Field(discriminator="type")]],
)
def test_validators_get_no_default_in_a_union_or_a_container(declared):
    patch = Contact(name="a")
    assert sent(dict[str, list[declared]], {"k": [patch]}) == {"k": [patch]}


def test_a_model_s_validator_sees_which_fields_were_set():
    class Either(Address):
        @model_validator(mode="after")
        def one_field(self):
            assert len(self.model_fields_set) == 1
            return self

    assert set_in(sent(Either, Either(floor=0))) == {"floor": 0}


def test_a_default_need_not_have_its_field_s_type():
    class Renaming(BaseModel):
        name: str = None
        age: int = None

    assert set_in(sent(Renaming, Renaming(age=3))) == {"age": 3}


def test_a_union_gets_the_defaults_that_tell_its_members_apart():
    class Checked(BaseModel):
        note: Annotated[str, AfterValidator(str.strip)] = ""

    class Mail(Checked):
        via: str = "mail"

    class Text(Checked):
        via: str = "text"
        phone: str = ""

    tags = Annotated[Mail, Tag("mail")] | Annotated[Text, Tag("text")]
    by_function = Annotated[tags, Discriminator(lambda data: dict(data)["via"])]
    for declared in (Mail | Text, by_function):
        assert sent(declared, Text()) == Text()


def test_an_unset_field_keeps_the_sender_s_default_if_the_receiver_has_another():
    class Newer(Contact):
        email: str | None = "new@example.com"

    assert reader_of(Contact)(encode_as(Newer, Newer(), "args", 10**6)).email == "new@example.com"


def test_an_unset_field_that_was_changed_in_place_does_not_count_as_left_out():
    class Event(Contact):
        extra: dict = {}

    event = Event()
    event.extra["at"] = (1, 2)
    assert sent(Event, event).extra == {"at": [1, 2]}
