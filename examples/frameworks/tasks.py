import time

import tkcoord
from celery import Celery

client = tkcoord.Client()
app = Celery("tasks", broker="sqla+sqlite:///queue.db", backend="db+sqlite:///results.db")


@app.task(autoretry_for=[tkcoord.RefusalError], retry_backoff=True, max_retries=10)
def export(customer):
    with client.permit("exports", customer) as permit:
        began = time.time()
        for _ in range(3):
            permit.raise_if_lost()
            time.sleep(0.5)  # The work goes here.
        return began, time.time()
