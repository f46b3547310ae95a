"""Post-processes the reply to a request, without a task if its handler needed none."""

from collections.abc import Awaitable, Callable

from dfs.errors import DfsError, InternalError, OutcomeUnknown
from dfs.net import messages as m
from dfs.net.aio.server import DirectFuture

type Finish = Callable[[m.Message], m.Message]


def finished_by(answer: Awaitable[m.Message], finish: Finish) -> Awaitable[m.Message]:
    """Pass the outcome of a request through `finish`, exactly once. A `DfsError` becomes an `ErrorReply`."""
    if not isinstance(answer, DirectFuture):
        return _await_then(answer, finish)
    finished = DirectFuture()

    def on_done(_: DirectFuture) -> None:
        try:
            try:
                reply = answer.result()
            except DfsError as error:
                reply = m.ErrorReply.of(error)
            except Exception:
                finish(m.ErrorReply(InternalError.code, ""))
                raise
            reply = finish(reply)
        except Exception as error:  # noqa: BLE001 - a bug, which the RPC server logs
            finished.fail(error)
        else:
            finished.set_result(reply)

    answer.then(on_done)
    return finished


async def _await_then(answer: Awaitable[m.Message], finish: Finish) -> m.Message:
    try:
        reply = await answer
    except DfsError as error:
        reply = m.ErrorReply.of(error)
    except BaseException:  # cancelled at its deadline, or a bug
        finish(m.ErrorReply(OutcomeUnknown.code, ""))
        raise
    return finish(reply)
