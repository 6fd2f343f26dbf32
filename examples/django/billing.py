import sys

import tkcoord

customer, plan = sys.argv[1:]
tkcoord.Client().keys.batch(
    [{"policy": policy, "key": customer, "plan": plan} for policy in ("reports", "exports")]
)
