"""The messages and methods of CSI 1.12, and of the kubelet's plugin registration, as far as the driver uses them.

The classes are built from this table, so there is no generated code. On the wire, an enumeration is an integer, a map
is a repeated pair, and a nested or `oneof` declaration is an ordinary field. Undeclared fields are ignored.
"""

import enum
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

IDENTITY: Final = "csi.v1.Identity"
CONTROLLER: Final = "csi.v1.Controller"
NODE: Final = "csi.v1.Node"
REGISTRATION: Final = "pluginregistration.Registration"


class ControllerCapability(enum.IntEnum):
    CREATE_DELETE_VOLUME = 1
    CREATE_DELETE_SNAPSHOT = 5
    CLONE_VOLUME = 7
    EXPAND_VOLUME = 9


class NodeCapability(enum.IntEnum):
    STAGE_UNSTAGE_VOLUME = 1
    GET_VOLUME_STATS = 2
    VOLUME_CONDITION = 4


CONTROLLER_SERVICE: Final = 1
ONLINE_EXPANSION: Final = 1
UNIT_BYTES: Final = 1
UNIT_INODES: Final = 2

# Each field is "NUMBER NAME TYPE". A type that ends with * is repeated.
_PARTS: Final = {
    "Empty": "",
    "Pair": "1 key string, 2 value string",
    "Typed": "1 type int32",
    "Timestamp": "1 seconds int64, 2 nanos int32",
    "PluginCapability": "1 service Typed, 2 volume_expansion Typed",
    "ServiceCapability": "1 rpc Typed",
    "CapacityRange": "1 required_bytes int64, 2 limit_bytes int64",
    "MountVolume": "1 fs_type string, 2 mount_flags string*",
    "AccessMode": "1 mode int32",
    "VolumeCapability": "1 block Empty, 2 mount MountVolume, 3 access_mode AccessMode",
    "Source": "1 id string",
    "ContentSource": "1 snapshot Source, 2 volume Source",
    "Volume": "1 capacity_bytes int64, 2 volume_id string, 4 content_source ContentSource",
    "Confirmed": "1 volume_context Pair*, 2 volume_capabilities VolumeCapability*, 3 parameters Pair*",
    "Snapshot": "1 size_bytes int64, 2 snapshot_id string, 3 source_volume_id string, 4 creation_time Timestamp,"
    " 5 ready_to_use bool",
    "VolumeUsage": "1 available int64, 2 total int64, 3 used int64, 4 unit int32",
    "VolumeCondition": "1 abnormal bool, 2 message string",
}
# The fields of each method's request and response.
_METHODS: Final = {
    "GetInfo": ("", "1 type string, 2 name string, 4 supported_versions string*"),
    "NotifyRegistrationStatus": ("1 plugin_registered bool, 2 error string", ""),
    "GetPluginInfo": ("", "1 name string, 2 vendor_version string"),
    "GetPluginCapabilities": ("", "1 capabilities PluginCapability*"),
    "Probe": ("", ""),
    "ControllerGetCapabilities": ("", "1 capabilities ServiceCapability*"),
    "CreateVolume": (
        "1 name string, 2 capacity_range CapacityRange, 3 volume_capabilities VolumeCapability*, 4 parameters Pair*,"
        " 6 volume_content_source ContentSource, 8 mutable_parameters Pair*",
        "1 volume Volume",
    ),
    "DeleteVolume": ("1 volume_id string", ""),
    "ValidateVolumeCapabilities": (
        "1 volume_id string, 2 volume_context Pair*, 3 volume_capabilities VolumeCapability*, 4 parameters Pair*,"
        " 6 mutable_parameters Pair*",
        "1 confirmed Confirmed, 2 message string",
    ),
    "ControllerExpandVolume": (
        "1 volume_id string, 2 capacity_range CapacityRange, 4 volume_capability VolumeCapability",
        "1 capacity_bytes int64",
    ),
    "CreateSnapshot": ("1 source_volume_id string, 2 name string, 4 parameters Pair*", "1 snapshot Snapshot"),
    "DeleteSnapshot": ("1 snapshot_id string", ""),
    "NodeGetInfo": ("", "1 node_id string"),
    "NodeGetCapabilities": ("", "1 capabilities ServiceCapability*"),
    "NodeStageVolume": (
        "1 volume_id string, 3 staging_target_path string, 4 volume_capability VolumeCapability, 5 secrets Pair*,"
        " 6 volume_context Pair*",
        "",
    ),
    "NodeUnstageVolume": ("1 volume_id string, 2 staging_target_path string", ""),
    "NodePublishVolume": (
        "1 volume_id string, 3 staging_target_path string, 4 target_path string, 5 volume_capability VolumeCapability,"
        " 6 readonly bool, 7 secrets Pair*, 8 volume_context Pair*",
        "",
    ),
    "NodeUnpublishVolume": ("1 volume_id string, 2 target_path string", ""),
    "NodeGetVolumeStats": (
        "1 volume_id string, 2 volume_path string",
        "1 usage VolumeUsage*, 2 volume_condition VolumeCondition",
    ),
}
_Field: Final = descriptor_pb2.FieldDescriptorProto
_SCALARS: Final = {
    "bool": _Field.TYPE_BOOL,
    "int32": _Field.TYPE_INT32,
    "int64": _Field.TYPE_INT64,
    "string": _Field.TYPE_STRING,
}


def _build() -> dict[str, type[Any]]:
    messages = dict(_PARTS)
    for method, (request, response) in _METHODS.items():
        messages |= {f"{method}Request": request, f"{method}Response": response}
    file = descriptor_pb2.FileDescriptorProto(name="dfs_csi.proto", package="dfs", syntax="proto3")
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        for number, field, kind in map(str.split, filter(None, fields.split(","))):
            label = _Field.LABEL_REPEATED if kind.endswith("*") else _Field.LABEL_OPTIONAL
            element = kind.removesuffix("*")
            added = message.field.add(name=field, number=int(number), label=label)
            added.type = _SCALARS.get(element, _Field.TYPE_MESSAGE)
            if element not in _SCALARS:
                added.type_name = f".dfs.{element}"
    classes = message_factory.GetMessages([file], descriptor_pool.DescriptorPool())
    return {name: classes[f"dfs.{name}"] for name in messages}


_CLASSES: Final = _build()


def classes_of(method: str) -> tuple[type[Any], type[Any]]:
    """Return the classes of a method's request and response."""
    return _CLASSES[f"{method}Request"], _CLASSES[f"{method}Response"]
