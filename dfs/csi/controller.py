"""The CSI controller service. It keeps no state, and is the only part of the driver that has the cluster secret."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from dfs import paths
from dfs.client import ClusterAccess, DfsClient
from dfs.csi import arguments, node_key, spec
from dfs.csi.arguments import require
from dfs.csi.exclusion import Exclusion
from dfs.csi.server import Fields, Methods, serving
from dfs.csi.volumes import Source, Volumes
from dfs.errors import AlreadyExists, ConfigError, DfsError, InvalidArgument
from dfs.net.metrics_port import MetricsPort, metrics_renderer
from dfs.runtime.log import get_logger

MAINTAIN_EVERY_S: Final = 30.0  # the nodes get a rotated key this much later, plus the kubelet's delay
RETRY_EVERY_S: Final = 3.0

log = get_logger(__name__)


class Controller:
    """Thread-safe. A call continues after its caller's deadline, and its repetitions get ABORTED until it is done."""

    def __init__(self, access: ClusterAccess, root: str) -> None:
        if root == paths.ROOT:
            raise ConfigError("the volumes need a directory of their own, not /")
        self._access, self._root = access, root
        self._exclusion = Exclusion()
        self._cloning: set[str] = set()
        capabilities = [{"rpc": {"type": one}} for one in spec.ControllerCapability]
        self.methods: Methods = {
            "ControllerGetCapabilities": lambda _request: {"capabilities": capabilities},
            "CreateVolume": self._create,
            "DeleteVolume": self._delete,
            "ValidateVolumeCapabilities": self._validate,
            "ControllerExpandVolume": self._expand,
            "CreateSnapshot": self._create_snapshot,
            "DeleteSnapshot": self._delete_snapshot,
        }

    def maintain(self, key_secret: str) -> str:
        """Update the key of the nodes, and remove leftovers. Return why that has failed, or ""."""
        try:
            with self._volumes() as volumes:
                if key_secret:
                    node_key.store(key_secret, node_key.key_text(volumes.client, self._root))
                volumes.remove_abandoned_clone_sources()
        except (DfsError, OSError) as error:
            log.warning("csi_controller_not_ready", reason=str(error))
            return str(error)
        return ""

    @contextmanager
    def _volumes(self, *names: str) -> Iterator[Volumes]:
        """Each call has its own client, which reads the current cluster secret."""
        with self._exclusion.of(*names), DfsClient(self._access) as client:
            yield Volumes(client, self._root, self._cloning)

    def _create(self, request: Any) -> Fields:
        require(request, "name", "volume_capabilities")
        _check_supported(request)
        wanted, content = request.capacity_range, request.volume_content_source
        source, volume_id = Source(content.snapshot.id, content.volume.id), arguments.id_for(request.name)
        if request.HasField("volume_content_source") and bool(source.snapshot_id) == bool(source.volume_id):
            raise InvalidArgument("the content source needs either a snapshot ID or a volume ID")
        arguments.capacity_for(wanted)
        ratio, claim = arguments.bytes_per_inode(request.parameters), arguments.claim_of(request.parameters)
        with self._volumes(volume_id) as volumes:
            capacity = volumes.create(volume_id, source, partial(arguments.capacity_for, wanted), ratio, claim)
        if not arguments.is_in_range(capacity, wanted):
            raise AlreadyExists(f"volume {volume_id!r} exists with a capacity of {capacity} bytes")
        content_source = content if any(source) else None
        return {"volume": {"volume_id": volume_id, "capacity_bytes": capacity, "content_source": content_source}}

    def _delete(self, request: Any) -> None:
        require(request, "volume_id")
        with self._volumes(request.volume_id) as volumes:
            volumes.delete(request.volume_id)

    def _validate(self, request: Any) -> Fields:
        require(request, "volume_id", "volume_capabilities")
        with self._volumes() as volumes:
            volumes.require(request.volume_id)
        try:
            _check_supported(request)
            arguments.settings(request.volume_context)
        except InvalidArgument as error:
            return {"message": error.message}
        fields = "volume_context", "volume_capabilities", "parameters"
        return {"confirmed": {name: getattr(request, name) for name in fields}}

    def _expand(self, request: Any) -> Fields:
        require(request, "volume_id", "capacity_range")
        wanted = request.capacity_range
        if not (wanted.required_bytes or wanted.limit_bytes):
            raise InvalidArgument("the capacity range is empty")
        if request.HasField("volume_capability"):
            arguments.option_text(request.volume_capability)
        capacity = arguments.capacity_for(wanted)
        with self._volumes(request.volume_id) as volumes:
            return {"capacity_bytes": volumes.expand(request.volume_id, capacity)}

    def _create_snapshot(self, request: Any) -> Fields:
        require(request, "name", "source_volume_id")
        arguments.settings(request.parameters)
        name = arguments.id_for(request.name)
        with self._volumes(request.source_volume_id, f"@{name}") as volumes:
            snapshot = volumes.create_snapshot(request.source_volume_id, name)
        seconds, milliseconds = divmod(snapshot.created_ms, 1000)
        return {
            "snapshot": {
                "snapshot_id": snapshot.id,
                "source_volume_id": snapshot.volume_id,
                "size_bytes": snapshot.size,
                "creation_time": {"seconds": seconds, "nanos": milliseconds * 1_000_000},
                "ready_to_use": True,
            }
        }

    def _delete_snapshot(self, request: Any) -> None:
        require(request, "snapshot_id")
        with self._volumes(request.snapshot_id.partition("@")[0]) as volumes:
            volumes.delete_snapshot(request.snapshot_id)


def _check_supported(request: Any) -> None:
    arguments.bytes_per_inode(request.parameters)
    arguments.settings(request.mutable_parameters)
    for capability in request.volume_capabilities:
        arguments.option_text(capability)


def run(name: str, socket_path: Path, metrics: str, access: ClusterAccess, root: str, key_secret: str) -> None:
    """Serve until SIGTERM."""
    controller, problem = Controller(access, root), "the controller is starting"
    MetricsPort(metrics).attach(metrics_renderer(tuple), lambda: problem)
    with serving(name, socket_path, {spec.CONTROLLER: controller.methods}) as stop:
        while not stop.is_set():
            problem = controller.maintain(key_secret)
            stop.wait(RETRY_EVERY_S if problem else MAINTAIN_EVERY_S)
