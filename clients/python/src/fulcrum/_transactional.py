"""The decorator `transactional` of both clients."""

import functools
import inspect
from collections.abc import Callable
from typing import Any, Protocol, overload


class Transactional[Transaction, **P, T](Protocol):
    """A decorated function. Its first argument can be a transaction to join."""

    @overload
    def __call__(self, t: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T: ...


class TransactionalMethod[Transaction, **P, T](Protocol):
    def __call__(self, instance: Any, /, *args: Any, **kwargs: Any) -> T: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[..., T]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Transactional[Transaction, P, T]: ...


def wrap_transactional(
    wrapper: Any, function: Callable[..., Any], client: Any, transaction_type: type
) -> Callable[[tuple[Any, ...], dict[str, Any]], Any]:
    """Gives `wrapper` the signature of `function` without the transaction. The result runs a call of `wrapper`."""
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    place = 1 if parameters and parameters[0].name in ("self", "cls") else 0
    if len(parameters) <= place:
        raise TypeError("a transactional function needs a parameter for the transaction: (t, ...) or (self, t, ...)")

    functools.update_wrapper(wrapper, function)
    if parameters[place].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[place]
    wrapper.__signature__ = signature.replace(parameters=parameters)

    def run(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        rest = list(args[place:])
        owner = rest.pop(0) if rest and isinstance(rest[0], transaction_type) else client
        return owner.transact(lambda t: function(*args[:place], t, *rest, **kwargs))

    return run
