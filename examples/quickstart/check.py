import tkcoord

client = tkcoord.Client()

for _ in range(3):
    decision = client.check("reports", "ann")
    if decision.allowed:
        print("allowed, remaining:", decision.remaining)
    else:
        print("denied:", decision.reason)
