"""A private protobuf descriptor pool for kvorum's messages.

Every etcd client library defines messages with the same names. In the default pool the second import would fail, so a
program could not use two libraries or migrate gradually.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

POOL: Final = DescriptorPool()


def build(module: dict[str, Any], file: bytes) -> None:
    """Populate a module from a serialized file descriptor. Its dependencies must already be built."""
    POOL.AddSerializedFile(file)
    name = module["__name__"].replace(".", "/").removesuffix("_pb2") + ".proto"
    descriptor = module["DESCRIPTOR"] = POOL.FindFileByName(name)
    for enum in descriptor.enum_types_by_name.values():
        module[enum.name] = EnumTypeWrapper(enum)
        module.update((value.name, value.number) for value in enum.values)
    for message in descriptor.message_types_by_name.values():
        module[message.name] = _message_class(message, module["__name__"])


def is_repeated(field: Any) -> bool:
    """Whether a field is repeated. protobuf 6.31 added a property for this and deprecated `label`."""
    flag = getattr(field, "is_repeated", None)
    return bool(flag if flag is not None else field.label == field.LABEL_REPEATED)


def _message_class(descriptor: Any, module: str) -> Any:
    message_class = GetMessageClass(descriptor)
    message_class.__module__ = module
    for nested in descriptor.nested_types:
        setattr(message_class, nested.name, _message_class(nested, module))
    return message_class
