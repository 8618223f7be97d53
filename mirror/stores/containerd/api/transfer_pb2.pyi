# ruff: noqa
# fmt: off
# mypy: ignore-errors
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Registry(_message.Message):
    __slots__ = ("reference", "resolver")
    class Resolver(_message.Message):
        __slots__ = ("default_scheme",)
        DEFAULT_SCHEME_FIELD_NUMBER: _ClassVar[int]
        default_scheme: str
        def __init__(self, default_scheme: _Optional[str] = ...) -> None: ...
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    RESOLVER_FIELD_NUMBER: _ClassVar[int]
    reference: str
    resolver: Registry.Resolver
    def __init__(self, reference: _Optional[str] = ..., resolver: _Optional[_Union[Registry.Resolver, _Mapping]] = ...) -> None: ...

class ImageStore(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class TransferRequest(_message.Message):
    __slots__ = ("source", "destination")
    class Source(_message.Message):
        __slots__ = ("type_url", "value")
        TYPE_URL_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        type_url: str
        value: Registry
        def __init__(self, type_url: _Optional[str] = ..., value: _Optional[_Union[Registry, _Mapping]] = ...) -> None: ...
    class Destination(_message.Message):
        __slots__ = ("type_url", "value")
        TYPE_URL_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        type_url: str
        value: ImageStore
        def __init__(self, type_url: _Optional[str] = ..., value: _Optional[_Union[ImageStore, _Mapping]] = ...) -> None: ...
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    source: TransferRequest.Source
    destination: TransferRequest.Destination
    def __init__(self, source: _Optional[_Union[TransferRequest.Source, _Mapping]] = ..., destination: _Optional[_Union[TransferRequest.Destination, _Mapping]] = ...) -> None: ...
