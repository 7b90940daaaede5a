"""The commands' importer loads what Python's own would."""

import os
import py_compile
import sys
from importlib import import_module, invalidate_caches
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source
from pathlib import Path
from types import ModuleType

import pytest

from kvorum.base.runtime.importer import install_importer


@pytest.fixture
def package(tmp_path, monkeypatch):
    """The directory of the package `kvorum.sample`."""
    module = ModuleType("kvorum.sample")
    module.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "kvorum.sample", module)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(sys, "pycache_prefix", None)
    install_importer()
    return tmp_path


def load(name):
    invalidate_caches()
    import_module(f"kvorum.sample.{name}")
    return sys.modules.pop(f"kvorum.sample.{name}")


@pytest.mark.parametrize("file", ["a.py", "a/__init__.py"])
def test_current_bytecode_is_loaded_without_the_standard_loader(package, monkeypatch, file):
    (package / file).parent.mkdir(exist_ok=True)
    (package / file).write_text("value = 1")
    load("a")
    monkeypatch.setattr(SourceFileLoader, "get_code", lambda *_: pytest.fail("took the slow path"))
    module = load("a")
    assert (module.value, module.__file__) == (1, str(package / file))
    assert getattr(module, "__path__", None) == ([str(package / "a")] if "/" in file else None)


@pytest.mark.parametrize(("text", "modified_s"), [("value = 2", 2), ("value = 22", 1)])
def test_outdated_bytecode_is_not_used(package, text, modified_s):
    source = package / "a.py"
    for content, time_s in (("value = 1", 1), (text, modified_s)):
        source.write_text(content)
        os.utime(source, (time_s, time_s))
        assert f"value = {load('a').value}" == content


def test_bytecode_compiled_elsewhere_reports_the_present_file(package):
    source = package / "a.py"
    source.write_text("def function(): pass")
    py_compile.compile(str(source), dfile="/build/a.py")
    assert load("a").function.__code__.co_filename == str(source)


def test_module_without_source_is_left_to_python(package):
    source = package / "a.py"
    source.write_text("value = 1")
    py_compile.compile(str(source))
    Path(cache_from_source(source)).rename(package / "a.pyc")
    source.unlink()
    assert load("a").value == 1
    with pytest.raises(ModuleNotFoundError):
        load("b")


def test_bytecode_checked_by_hash_is_used_until_the_source_changes(package, monkeypatch):
    source = package / "a.py"
    source.write_text("value = 1")
    py_compile.compile(str(source), invalidation_mode=py_compile.PycInvalidationMode.CHECKED_HASH)
    with monkeypatch.context() as patch:
        patch.setattr(SourceFileLoader, "source_to_code", lambda *_, **__: pytest.fail("compiled the source"))
        assert load("a").value == 1
    source.write_text("value = 2")
    assert load("a").value == 2
