import sys

import tkcoord

customer, plan = sys.argv[1:]
tkcoord.Client().keys.set("reports", customer, plan=plan)
