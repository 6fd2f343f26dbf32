import os

import requests
import tkcoord
from celery import Celery

client, partner = tkcoord.Client(), requests.Session()
app = Celery("tasks", broker="sqla+sqlite:///queue.db", backend="db+sqlite:///results.db")


@app.task(bind=True, max_retries=None)
def fetch(self, path):
    try:
        client.wait("partner", "our-account", max_wait=120)
    except tkcoord.RefusalError as error:  # The wait is too long, or tkcoord is unreachable.
        raise self.retry(exc=error, countdown=30) from error
    response = partner.get(os.environ["PARTNER_URL"] + path, timeout=30)
    if response.status_code == 429:
        try:
            client.pause("partner", "our-account", response.headers.get("Retry-After"))
        except tkcoord.RefusalError as error:
            raise self.retry(exc=error, countdown=30) from error
        raise self.retry(countdown=0)  # The retry waits for the end of the pause.
    response.raise_for_status()
    return response.text
