"""The CSI node service, and its registration with the kubelet.

A staged volume has one mount, which the mount service makes. Publishing is a bind mount of it. No call accesses a
mount, which could block: they consult the mount table instead.
"""

import errno
import os
import time
from pathlib import Path
from typing import Any, Final

from dfs import paths
from dfs.client import DfsClient
from dfs.csi import arguments, events, publications, spec, statistics
from dfs.csi.arguments import require
from dfs.csi.bind_mount import bind
from dfs.csi.channel import Message
from dfs.csi.exclusion import Exclusion
from dfs.csi.keeper import Keeper
from dfs.csi.kubernetes_api import KubernetesApi
from dfs.csi.metrics import node_metrics
from dfs.csi.server import Fields, Methods, serving
from dfs.csi.state import NodeState, Staging, name_for
from dfs.csi.user_namespaces import id_mapping_problem
from dfs.errors import AlreadyExists, ConfigError, Conflict, InvalidArgument, NotFound, NotPermitted
from dfs.mount import device, succession
from dfs.mount.hosted import key_access
from dfs.net.metrics_port import MetricsPort, metrics_renderer
from dfs.runtime.log import get_logger

MOUNT_TIMEOUT_S: Final = 110.0  # the kubelet waits for two minutes
RELEASE_WAIT_S: Final = 20.0  # for an unstaged volume's changes to be stored or saved; the kubelet then retries
POLL_S: Final = 0.1

log = get_logger(__name__)


class Node:
    """Thread-safe."""

    def __init__(self, node_name: str, state: NodeState, keeper: Keeper) -> None:
        self._state, self._keeper = state, keeper
        self._exclusion = Exclusion()
        self._usages: dict[Path, statistics.Usage] = {}  # the last ones, by mount point
        capabilities = [{"rpc": {"type": one}} for one in spec.NodeCapability]
        self.methods: Methods = {
            "NodeGetInfo": lambda _request: {"node_id": node_name},
            "NodeGetCapabilities": lambda _request: {"capabilities": capabilities},
            "NodeStageVolume": self._stage,
            "NodeUnstageVolume": self._unstage,
            "NodePublishVolume": self._publish,
            "NodeUnpublishVolume": self._unpublish,
            "NodeGetVolumeStats": self._statistics,
        }

    def _stage(self, request: Any) -> None:
        require(request, "volume_id", "staging_target_path", "volume_capability")
        options, path = arguments.option_text(request.volume_capability), _resolved(request.staging_target_path)
        static = arguments.settings(request.volume_context, ["path"]).get("path")
        if bool(static) != bool(request.secrets):  # a StorageClass can give every volume the same Secret
            raise InvalidArgument(
                "a static volume needs both the attribute `path` and a nodeStageSecretRef; a StorageClass has no Secret"
            )
        directory = paths.normalise(static) if static else self._provisioned_directory(request.volume_id)
        key = publications.own_key(request.secrets) if static else None
        staging = Staging(request.volume_id, str(path), directory, options, has_own_key=key is not None)
        with self._exclusion.of(str(path)):
            if _mount_at(path) is None:  # the record of an earlier staging must not refuse this one's pods
                self._state.persistent_volume_file(name_for(path)).unlink(missing_ok=True)
            elif key is not None and self._state.staging(name_for(path)) == staging:
                publications.require_key(self._state, staging, key)
            self._mount(staging, "" if key is None else key.to_text())

    def _provisioned_directory(self, volume_id: str) -> str:
        try:
            root = key_access(self._state.driver_key_file).root
        except FileNotFoundError:
            raise ConfigError("the controller's access key has not reached this node yet") from None
        return paths.join(arguments.volume_directory(root, volume_id), arguments.DATA)

    def _mount(self, staging: Staging, key: str = "") -> device.Mount:
        """Have a volume mounted unless it has a working mount, and return that."""
        path = Path(staging.mount_point)
        self._keeper.ask(Message(name_for(path), staging, key), MOUNT_TIMEOUT_S)
        if (mount := _mount_at(path)) is None:
            raise NotPermitted(f"{str(path)!r} was unmounted while in use; stop the volume's pods on this node")
        return mount

    def _unstage(self, request: Any) -> None:
        require(request, "volume_id", "staging_target_path")
        path = _resolved(request.staging_target_path)
        name, until_s = name_for(path), time.monotonic() + RELEASE_WAIT_S
        with self._exclusion.of(str(path)):
            if (staging := self._state.staging(name)) is None:
                device.detach_all(path)
            if staging is None or staging.volume_id != request.volume_id:
                return
            if self._keeper.ask(Message(name)) and (users := _bind_mounts_of(path)):
                raise NotPermitted(f"the volume is still mounted on {str(users[0])!r}")
            device.detach_all(path, aborts=True)  # another container may have a private copy of the mount
            self._usages.pop(path, None)
            while self._keeper.ask(Message(name, is_unstaged=True)):
                if time.monotonic() >= until_s:
                    raise Conflict("the changes to the volume are neither stored nor saved yet")
                time.sleep(POLL_S)

    def _publish(self, request: Any) -> None:
        require(request, "volume_id", "target_path", "volume_capability")
        arguments.option_text(request.volume_capability)
        if not request.staging_target_path:
            raise NotPermitted("the request lacks staging_target_path")
        path, target = _resolved(request.staging_target_path), _resolved(request.target_path)
        with self._exclusion.of(str(path), str(target)):
            if (staging := self._state.staging(name_for(path))) is None or staging.volume_id != request.volume_id:
                raise NotPermitted(f"the volume is not staged on {str(path)!r}")
            publications.require_match(self._state, staging, request, KubernetesApi.of_pod())
            publications.record(self._state, name_for(path), target)
            mount, present = self._mount(staging), _mount_at(target)
            is_read_only = request.readonly or mount.is_read_only  # the kubelet passes only the first access mode
            if present is not None and (present.source, present.is_read_only) != (mount.source, is_read_only):
                raise AlreadyExists(f"{str(target)!r} is mounted for another volume, or with another access mode")
            if present is None or present.number != mount.number:
                if not is_read_only:
                    self._record_start(staging)
                device.detach_all(target)  # a bind mount of an earlier, dead mount
                target.mkdir(0o750, exist_ok=True)
                bind(mount, target, is_read_only=is_read_only)

    def _record_start(self, staging: Staging) -> None:
        """Supersede the unstored changes of earlier pods, and have those on this node moved to the trash now."""
        name = name_for(staging.mount_point)
        with DfsClient(self._state.access(staging)) as client:
            succession.record_start(client, staging.directory, self._keeper.mount_id(name))
        for saved in self._state.saved_states(name):
            saved.touch()

    def _unpublish(self, request: Any) -> None:
        require(request, "volume_id", "target_path")
        target = _resolved(request.target_path)
        with self._exclusion.of(str(target)):
            can_write = (mount := _mount_at(target)) is not None and not mount.is_read_only
            for path in _bind_mounts_of(target) if can_write else ():  # one is the staging path
                for saved in self._state.saved_states(name_for(path)):
                    saved.record_departure()
            device.detach_all(target)
            self._usages.pop(target, None)
            try:
                target.rmdir()
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):  # files in it are not the driver's to delete
                    raise

    def _statistics(self, request: Any) -> Fields:
        require(request, "volume_id", "volume_path")
        if not request.volume_path.startswith("/") or _mount_at(path := _resolved(request.volume_path)) is None:
            raise NotFound(f"no volume is mounted on {request.volume_path!r}")
        usage = self._usages[path] = statistics.measure(path, self._usages.get(path, statistics.Usage()))
        totals = (spec.UNIT_BYTES, usage.size, usage.free_size), (spec.UNIT_INODES, usage.inodes, usage.free_inodes)
        problem = usage.problem or self._unsent_problem(path) or id_mapping_problem(path)
        return {
            "usage": [
                {"unit": unit, "total": total, "available": free, "used": total - free} for unit, total, free in totals
            ],
            "volume_condition": {"abnormal": bool(problem), "message": problem or "the volume is healthy"},
        }

    def _unsent_problem(self, path: Path) -> str:
        """A new mount does not know what an earlier one has left on this node."""
        files = [file for one in (path, *_bind_mounts_of(path)) for file in self._state.unsent_files(name_for(one))]
        return (
            f"the cluster lacks some changes to the volume; see {str(files[0].parent)!r} on the node" if files else ""
        )


def _resolved(text: str) -> Path:
    """Return a path as the mount table has it. Its last component is not examined, because it may be a mount."""
    path = Path(text)
    if not path.is_absolute() or path.name in ("", "..") or "\0" in text:
        raise InvalidArgument(f"{text!r} is not the absolute path of a mount point")
    return Path(os.path.realpath(path.parent), path.name)


def _mount_at(path: Path) -> device.Mount | None:
    return next((one for one in reversed(device.mounts()) if one.mount_point == path), None)


def _bind_mounts_of(path: Path) -> list[Path]:
    mounts = device.mounts()
    numbers = {one.number for one in mounts if one.mount_point == path}
    return [one.mount_point for one in mounts if one.number in numbers and one.mount_point != path]


def _registration(name: str) -> Methods:
    """The kubelet finds the socket in its directory of plugins, and then uses it for the CSI services too."""

    def notify(request: Any) -> None:
        if request.plugin_registered:
            log.info("csi_registered", driver=name)
        else:
            log.error("csi_not_registered", driver=name, reason=request.error)

    info = {"type": "CSIPlugin", "name": name, "supported_versions": ["1.0.0"]}
    return {"GetInfo": lambda _request: info, "NotifyRegistrationStatus": notify}


def run(name: str, socket_path: Path, metrics: str, state: NodeState, node_name: str) -> None:
    """Serve until SIGTERM."""
    state.prepare()
    keeper = Keeper(state)
    node = Node(node_name, state, keeper)
    page = metrics_renderer(
        lambda: node_metrics(state.unsent_files(), keeper.mount_count, has_service=keeper.has_service)
    )
    MetricsPort(metrics).attach(page, lambda: keeper.problem)
    events.start(state, name, node_name)
    with serving(name, socket_path, {spec.NODE: node.methods, spec.REGISTRATION: _registration(name)}) as stop:
        while not stop.wait(POLL_S):
            keeper.run_once()
    keeper.stop()
