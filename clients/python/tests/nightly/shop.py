"""A Django application whose cache and sessions are in Fulcrum. Its users are in SQLite."""

import os
import secrets

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="only for this test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DATABASE"]}},
    CACHES={"default": {"BACKEND": "fulcrum.django.Cache", "OPTIONS": {"keyspace": "django", "timeout": 30}}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    LOGGING={"version": 1, "handlers": {"all": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["all"]}},
)
django.setup()

from django.contrib import auth
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.cache import cache_page


def log_in(request, name):
    auth.login(request, auth.get_user_model().objects.get(username=name))
    return JsonResponse({})


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    # Pickling the query set runs its query.
    users = cache.get_or_set("users", auth.get_user_model().objects.all())
    seen = {"user": request.user.username, "visits": request.session["visits"], "users": len(users)}
    return JsonResponse({**seen, "total": cache.incr("total"), "worker": os.getpid()})


def log_out(request):
    auth.logout(request)
    return JsonResponse({})


urlpatterns = [
    path("in/<name>", log_in),
    path("visit", visit),
    path("out", log_out),
    path("page", cache_page(600)(lambda _: JsonResponse({"random": secrets.token_hex()}))),
]
application = get_wsgi_application()
# With `--preload`, the workers inherit a client that is connected.
cache.add("total", 0, None)
