"""Pydantic models as `type=`: they round-trip unchanged, or are rejected."""

import datetime
import enum
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr, model_validator

from raftcoord.client.values.typed_values import converters
from raftcoord.protocol.errors import WrongType
from raftcoord.protocol.values import pack_value, unpack_value


class Color(enum.Enum):
    RED = "red"


class Order(BaseModel):
    id: int = Field(gt=0)


class Parcel(BaseModel):
    model_config = ConfigDict(strict=True, extra="allow")

    orders: list[Order]
    label: bytes = Field(default=b"\xff", serialization_alias="Label")
    color: Color = Color.RED
    due: datetime.date = datetime.date(2030, 1, 2)


class Download(BaseModel):
    url: HttpUrl
    path: Path = Field(alias="Path")

    @model_validator(mode="before")
    @classmethod
    def copy_input(cls, data: Any) -> Any:
        return data.copy()  # fails for None


class Login(BaseModel):
    password: SecretStr


@dataclass
class Envelope:
    order: Order


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, Order(id=1)),
        (Order | None, None),
        (Order | None, Order(id=1)),
        (list[Order], [Order(id=1)]),
        (Envelope, Envelope(Order(id=1))),
        (Parcel, Parcel.model_validate({"orders": [Order(id=1)], "note": "fragile"})),
        (Download, Download(url=HttpUrl("https://example.org/a"), Path=Path("a"))),
        (RootModel[Order | int], RootModel[Order | int](Order(id=1))),
    ],
)
def test_pydantic_model_round_trips(kind: Any, value: Any) -> None:
    pack, unpack = converters(kind, "queue 'q'")
    assert unpack(pack(value)) == value


def test_pydantic_model_is_stored_as_dict() -> None:
    pack, _ = converters(Order, "queue 'q'")
    assert unpack_value(pack(Order(id=1))) == {"id": 1}


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Order, {"id": 1}), (Order, Order.model_construct(id=0)), (Login, Login(password=SecretStr("a")))],
)
def test_pydantic_value_that_would_not_round_trip_is_rejected(kind: Any, value: Any) -> None:
    pack, _ = converters(kind, "queue 'q'")
    with pytest.raises(TypeError, match=f"queue 'q' has type={kind.__name__}: "):
        pack(value)


def test_reading_invalid_pydantic_model_raises_wrong_type() -> None:
    _, unpack = converters(Order, "queue 'q'")
    with pytest.raises(WrongType, match="greater than 0") as caught:
        unpack(pack_value({"id": 0}))
    assert caught.value.value == {"id": 0}
