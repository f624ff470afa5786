"""Which file an import gets when earlier workers of the release have kept their source."""

import shutil
import subprocess
import sys
import textwrap
import time

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.integration

HOOKS = """
    import sys
    from importlib.machinery import FileFinder, PathFinder, SourceFileLoader

    class Loader(SourceFileLoader):
        def source_to_code(self, data, path, *name):
            assert len(name) == (sys.version_info >= (3, 15))
            return super().source_to_code(data + b"\\nIS_INSTRUMENTED = True", path, *name)

    class Finder:
        def find_spec(name, path, target=None):
            if name.startswith("shop") and (spec := PathFinder.find_spec(name, path)):
                spec.loader = Loader(name, spec.origin)
                return spec

    def like_typeguard():
        sys.meta_path.insert(0, Finder)

    def like_beartype():
        sys.path_hooks.insert(0, FileFinder.path_hook((Loader, [".py"])))
        sys.path_importer_cache.clear()
"""


class Release:
    """A project, and interpreters that import it as the workers of one release do."""

    def __init__(self, directory, files):
        self.directory = directory
        self.write(files)
        self.began_at = time.time()
        clock = directory / "clock"  # the times of files lag behind
        wait_until(lambda: clock.touch() or clock.stat().st_ctime > self.began_at)

    def write(self, files):
        for name, source in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(textwrap.dedent(source))

    def worker(self, task, load=""):
        """Runs ``load`` while the application loads, and then ``task``. Returns the printed words."""
        here = str(self.directory)
        lines = [
            f"import sys; sys.path[:0] = {[here, str(ROOT)]}",
            "from chronosd.handlers import kept_source",
            f"kept_source.serve({here + '/.kept'!r}, {self.began_at}, [{here!r}], [])",
            *(load, "kept_source.finish_loading()", task),
        ]
        words = [sys.executable, "-B", "-P", "-c", "\n".join(lines)]
        done = subprocess.run(words, cwd=here, capture_output=True, text=True, timeout=LONG_S)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.split()


@pytest.fixture
def tenants(tmp_path):
    return Release(tmp_path, {f"tenants/{name}/rules.py": f"NAME = {name!r}" for name in ("acme", "globex")})


def rules_in(*folders):
    """Source of a task that imports ``rules`` from each folder in turn, and leaves them on the path."""
    return "\n".join(
        f"sys.path.insert(0, {folder!r}); import rules; print(rules.NAME); del sys.modules['rules']"
        for folder in folders
    )


@pytest.mark.parametrize("form", ["tenants/{}", "./tenants/{}/", "{root}/tenants/{}"])
def test_modules_of_the_same_name_are_kept_apart(tenants, tmp_path, form):
    acme, globex = (form.format(name, root=tmp_path) for name in ("acme", "globex"))
    assert tenants.worker(rules_in(acme)) == ["acme"]
    assert tenants.worker(rules_in(globex)) == ["globex"]
    tenants.write({f"tenants/{name}/rules.py": "NAME = 'edited'" for name in ("acme", "globex")})
    assert tenants.worker(rules_in(acme, globex, acme)) == ["acme", "globex", "edited"]
    shutil.rmtree(tmp_path / "tenants")
    assert tenants.worker(rules_in(globex, acme)) == ["globex", "acme"]


def test_a_deleted_module_is_found_only_through_its_own_folder(tenants, tmp_path):
    tenants.worker(rules_in("tenants/acme"))
    shutil.rmtree(tmp_path / "tenants/acme")
    assert tenants.worker("import importlib.util; print(importlib.util.find_spec('rules'))") == ["None"]
    assert tenants.worker(rules_in("tenants/globex", "tenants/acme")) == ["globex", "acme"]


def test_a_task_finds_a_new_module_ahead_of_a_kept_module(tenants):
    tenants.worker(rules_in("tenants/acme"))
    tenants.write({"tenants/initech/rules.py": "NAME = 'initech'"})
    assert tenants.worker(rules_in("tenants/acme", "tenants/initech")) == ["acme", "initech"]


@pytest.mark.parametrize("new_file", ["prices.py", "lib/prices/__init__.py"])
def test_a_new_file_does_not_hide_a_module_that_the_application_loads(tmp_path, new_file):
    release = Release(tmp_path, {"lib/prices.py": "N = 1"})
    load = "sys.path.append('lib'); import prices"
    release.worker("", load)
    release.write({new_file: "N = 2"})
    assert release.worker("print(prices.N)", load) == ["1"]


def test_a_deleted_module_of_an_editable_install_is_still_found(tmp_path):
    release = Release(tmp_path, {"src/shop.py": "N = 1"})
    load = textwrap.dedent("""
        import importlib.util, os

        class EditableFinder:
            def find_spec(name, path, target=None):
                if name == "shop" and os.path.exists("src/shop.py"):
                    return importlib.util.spec_from_file_location(name, os.path.abspath("src/shop.py"))

        sys.meta_path.append(EditableFinder)
        import shop
    """)
    release.worker("", load)
    shutil.rmtree(tmp_path / "src")
    assert release.worker("print(shop.N)", load) == ["1"]


@pytest.mark.parametrize("hook", ["like_typeguard", "like_beartype"])
def test_an_import_hook_instruments_the_kept_source(tmp_path, hook):
    files = {"hooks.py": HOOKS, "shop/__init__.py": f"import hooks; hooks.{hook}()", "shop/tasks.py": "N = 1"}
    release, load = Release(tmp_path, files), "from shop import tasks"
    release.worker("", load)
    for edit in ("N = 2", "def ("):
        release.write({"shop/tasks.py": edit})
        assert release.worker("print(tasks.N, tasks.IS_INSTRUMENTED)", load) == ["1", "True"]
    (tmp_path / "shop/tasks.py").unlink()
    assert release.worker("print(tasks.N)", load) == ["1"]


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_the_children_of_a_process_pool_run_the_code_of_their_worker(tmp_path, method):
    release = Release(tmp_path, {"shop.py": "def price(): return 1"})
    release.worker("", "import shop")
    release.write({"shop.py": "def price(): return 2"})
    task = textwrap.dedent(f"""
        import concurrent.futures, multiprocessing
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as pool:
            print(pool.submit(shop.price).result())
    """)
    assert release.worker(task, "import shop") == ["1"]
