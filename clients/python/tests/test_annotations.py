"""Tools such as pdoc and pydantic evaluate the annotations of the package."""

import inspect
import typing
from types import ModuleType

import pytest

import fulcrum


@pytest.mark.parametrize("module", [fulcrum, fulcrum.aio, fulcrum.errors])
def test_all_public_annotations_can_be_evaluated(module: ModuleType) -> None:
    classes = [found for _, found in inspect.getmembers(module, inspect.isclass) if "fulcrum" in found.__module__]
    assert classes
    for found in classes:
        typing.get_type_hints(found)
        for name, method in inspect.getmembers(found, inspect.isfunction):
            if not name.startswith("_"):
                inspect.signature(method)
