"""A service with plans, a login throttle and a limit on concurrent exports."""

import contextlib
import time
import unicodedata

import tkcoord
from django.http import HttpResponse, JsonResponse
from django.urls import path
from tkcoord.django import rate_limit

client = tkcoord.Client()


def customer(request):
    """Stands in for request.user.pk. A real service must not trust a header."""
    return request.headers.get("X-Customer", "anonymous")


def account(request):
    """Normalizes the name as your login does, or each spelling would get attempts of its own."""
    return unicodedata.normalize("NFKC", request.POST.get("user", "")).strip().casefold()


@rate_limit("reports", key=customer)
def report(request):
    return JsonResponse({"report": customer(request)})


def usage(request):
    key = client.keys.get("reports", customer(request))
    return JsonResponse({"plan": key.plan or "free", "remaining": key.remaining})


def login(request):
    return check_password(request) if account(request) else HttpResponse(status=400)


@rate_limit("logins", key=account, on_outage=tkcoord.LocalLimit(5, period=3600))
def check_password(request):
    if request.POST.get("password") != "open sesame":
        return HttpResponse(status=401)
    with contextlib.suppress(tkcoord.UnavailableError):
        client.keys.reset("logins", account(request))  # A good login clears the failed ones.
    return HttpResponse("welcome")


def export(request):
    with client.permit("exports", customer(request)):
        time.sleep(1)  # The work goes here.
        return HttpResponse("exported")


urlpatterns = [path(view.__name__, view) for view in (report, usage, login, export)]
