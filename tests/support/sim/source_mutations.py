"""Removes a guard from the product by editing the source of one function, in memory."""

import contextlib
import inspect
import textwrap
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any, NamedTuple


class Mutation(NamedTuple):
    """Replaces the text `old` with `new` in `function`."""

    function: Any
    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.function.__qualname__}: {self.old}"

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the function's code, so that every reference to the function is affected."""
        source, original = inspect.getsource(self.function), self.function.__code__
        if source.count(self.old) != 1:
            raise LookupError(f"update the mutation; its text must occur exactly once in {self}")
        module = compile(textwrap.dedent(source.replace(self.old, self.new)), "<mutation>", "exec")
        if self.function.__type_params__:  # they have a scope of their own around the function
            (module,) = (it for it in module.co_consts if isinstance(it, CodeType))
        (code,) = (it for it in module.co_consts if isinstance(it, CodeType) and it.co_name == original.co_name)
        self.function.__code__ = code
        try:
            yield
        finally:
            self.function.__code__ = original


class Detection(NamedTuple):
    """A test that must fail under a mutation."""

    test: Callable[[], None]
    mutation: Mutation

    def __str__(self) -> str:
        return str(self.mutation)

    def check_detected(self) -> None:
        import pytest  # `make sim` runs without it

        with self.mutation.installed(), pytest.raises((AssertionError, pytest.fail.Exception)):
            self.test()


class Mutations(list[Detection]):
    """The mutations that the tests of a module detect."""

    def detects[TestT: Callable[[], None]](self, function: Any, old: str, new: str) -> Callable[[TestT], TestT]:
        def register(test: TestT) -> TestT:
            self.append(Detection(test, Mutation(function, old, new)))
            return test

        return register
