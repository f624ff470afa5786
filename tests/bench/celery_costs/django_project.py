"""Generates a Django project on SQLite. A model has 12 fields, an admin page, a form, a view and a task."""

from pathlib import Path

from tests.bench.peer_setup import quietly

APPS = 20
MODELS_PER_APP = 12

_MODEL = """
class {model}(models.Model):
    name = models.CharField(max_length=100)
    slug = models.SlugField()
    email = models.EmailField()
    notes = models.TextField(blank=True)
    state = models.CharField(max_length=10, choices=[("new", "New"), ("done", "Done")])
    quantity = models.IntegerField(default=0)
    price = models.DecimalField(max_digits=10, decimal_places=2)
    is_active = models.BooleanField(default=True)
    created_at = models.DateTimeField(auto_now_add=True)
    owner = models.ForeignKey("auth.User", models.CASCADE)
    parent = models.ForeignKey("self", models.CASCADE, null=True)
"""

_ADMIN = """
@admin.register(models.{model})
class {model}Admin(admin.ModelAdmin):
    list_display = ["name", "state", "owner"]
"""

_VIEW = """
class {model}Form(forms.ModelForm):
    class Meta:
        model = models.{model}
        fields = "__all__"

class {model}View(generic.CreateView):
    form_class = {model}Form

urlpatterns.append(urls.path("{model}/", {model}View.as_view()))
"""

_TASK = """
@shared_task
def close_{model}(key):
    models.{model}.objects.filter(pk=key).update(state="done")
"""

# file: (its beginning, its text for each model)
_FILES = {
    "__init__.py": ("", ""),
    "models.py": ("from django.db import models\n", _MODEL),
    "admin.py": ("from django.contrib import admin\nfrom . import models\n", _ADMIN),
    "tasks.py": ("from celery import shared_task\nfrom . import models\n", _TASK),
    "views.py": (
        "from django import forms, urls\nfrom django.views import generic\nfrom . import models\n"
        "urlpatterns = []\n",
        _VIEW,
    ),
}

_URLS = """
from django.urls import include
urlpatterns += [path(name + "/", include(name + ".views")) for name in {names}]
"""


def create(python: str, folder: Path, *, apps: int) -> None:
    quietly(python, "-m", "django", "startproject", "mysite", str(folder))
    names = [f"app{number}" for number in range(apps)]
    for name in names:
        (folder / name).mkdir()
        models = [f"{name.title()}Model{number}" for number in range(MODELS_PER_APP)]
        for file, (beginning, text) in _FILES.items():
            (folder / name / file).write_text(
                beginning + "".join(text.format(model=model) for model in models)
            )
    with (folder / "mysite/settings.py").open("a") as settings:
        settings.write(f"DEBUG = False\nINSTALLED_APPS += {names}\n")
    with (folder / "mysite/urls.py").open("a") as urls:
        urls.write(_URLS.format(names=names))
    quietly(python, "-m", "compileall", "-q", str(folder))
    quietly(python, "manage.py", "migrate", "--run-syncdb", "--settings=mysite.settings", cwd=folder)
