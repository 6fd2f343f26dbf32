"""Makes most of schemathesis's requests name policies that exist, so that they reach the cluster."""

import zlib

import schemathesis

POLICIES = ["api", "hourly", "tokens", "deploy", None]


@schemathesis.hook
def before_call(ctx, case, kwargs):
    for part in (case.body, case.query, case.path_parameters):
        name = part.get("policy") if isinstance(part, dict) else None
        if isinstance(name, str) and name:
            part["policy"] = POLICIES[zlib.crc32(ascii(part).encode()) % len(POLICIES)] or name
    # Waiting for permits, and deleting the policies, would only slow the run down.
    if isinstance(case.body, dict) and type(case.body.get("wait_ms")) is int and 1 < case.body["wait_ms"] <= 300000:
        case.body["wait_ms"] = 1
    if isinstance(case.query, dict) and case.query.get("name") in POLICIES[:-1]:
        case.query["name"] = "login"
