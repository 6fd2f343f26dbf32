import time

import tkcoord
from flask import Flask, request
from flask_cors import CORS
from tkcoord.wsgi import RateLimitMiddleware

client = tkcoord.Client()
app = Flask(__name__)
CORS(app, origins=["http://localhost:3000"])
app.wsgi_app = RateLimitMiddleware(
    app.wsgi_app,
    "reports",
    key=lambda environ: request.headers.get("X-Customer"),
    skip=lambda environ: request.endpoint != "report",
)


@app.get("/report")
def report():
    return {"report": "ready"}


@app.get("/export")
def export():
    client.permit("exports", request.headers["X-Customer"]).until_response_ends()
    return rows()


def rows():
    for i in range(1, 61):
        yield f"row {i}\n"
        time.sleep(1)
