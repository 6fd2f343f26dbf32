import time

import tkcoord
from django.http import StreamingHttpResponse
from django.urls import path
from rest_framework.decorators import api_view, throttle_classes
from rest_framework.response import Response
from tkcoord.rest_framework import rate_limit

client = tkcoord.Client()


@api_view()
@throttle_classes([rate_limit("reports", key=lambda request: request.headers.get("X-Customer"))])
def report(request):
    return Response({"report": "ready"})


@api_view()
def export(request):
    client.permit("exports", request.headers["X-Customer"]).until_response_ends()
    return StreamingHttpResponse(rows())


def rows():
    for i in range(1, 61):
        yield f"row {i}\n"
        time.sleep(1)


urlpatterns = [path("report", report), path("export", export)]
