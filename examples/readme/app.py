from fastapi import FastAPI, Header
from tkcoord.fastapi import rate_limit

app = FastAPI()


def customer(x_customer: str = Header(min_length=1)):  # Stands in for your authentication.
    return x_customer


@app.get("/report", dependencies=[rate_limit("reports", key=customer)])
def report():
    return {"report": "ready"}
