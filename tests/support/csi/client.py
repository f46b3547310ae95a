"""Calls a CSI socket as the kubelet and the sidecars do."""

from pathlib import Path

import grpc

from dfs.csi import spec

TIMEOUT_S = 120.0
MANY_WRITERS = 5
MIB = 1024 * 1024


def capability(*flags: str, mode: int = MANY_WRITERS) -> dict:
    return {"mount": {"mount_flags": flags}, "access_mode": {"mode": mode}}


def pairs(values: dict[str, str]) -> list[dict]:
    return [{"key": key, "value": value} for key, value in values.items()]


def call(socket: Path, method: str, *, timeout_s: float = TIMEOUT_S, **fields):
    """Return the response, or raise `grpc.RpcError`. The call waits for the socket to appear."""
    service = spec.NODE if method.startswith("Node") else spec.CONTROLLER
    request, response = spec.classes_of(method)
    options = [("grpc.max_reconnect_backoff_ms", 200), ("grpc.initial_reconnect_backoff_ms", 100)]
    with grpc.insecure_channel(f"unix:{socket}", options) as channel:
        stub = channel.unary_unary(f"/{service}/{method}", request.SerializeToString, response.FromString)
        return stub(request(**fields), timeout=timeout_s, wait_for_ready=True)


def code_of(function, *arguments, **options) -> str:
    """Return the name of the status with which a call ends."""
    try:
        function(*arguments, **options)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"


class Provisioner:
    """The calls to a controller."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket

    def create(self, name: str, size: int = 64 * MIB, *, snapshot: str = "", clone: str = "", **fields):
        if snapshot or clone:
            fields["volume_content_source"] = {"snapshot": {"id": snapshot}} if snapshot else {"volume": {"id": clone}}
        fields = {"capacity_range": {"required_bytes": size}, "volume_capabilities": [capability()]} | fields
        return call(self.socket, "CreateVolume", name=name, **fields).volume

    def delete(self, volume_id: str) -> None:
        call(self.socket, "DeleteVolume", volume_id=volume_id)

    def expand(self, volume_id: str, size: int) -> int:
        wanted = {"required_bytes": size}
        return call(self.socket, "ControllerExpandVolume", volume_id=volume_id, capacity_range=wanted).capacity_bytes

    def snapshot(self, volume_id: str, name: str):
        return call(self.socket, "CreateSnapshot", source_volume_id=volume_id, name=name).snapshot

    def delete_snapshot(self, snapshot_id: str) -> None:
        call(self.socket, "DeleteSnapshot", snapshot_id=snapshot_id)
