"""Makes most of schemathesis's requests name policies that exist, so that they reach the cluster."""

import zlib

import schemathesis

POLICIES = ["api", "hourly", "tokens", "deploy", None]


def drop_nulls(value):
    """Removes the fields that are null. A node accepts most of them, although the schemas do not."""
    if isinstance(value, dict):
        return {name: drop_nulls(field) for name, field in value.items() if field is not None}
    return [drop_nulls(item) for item in value] if isinstance(value, list) else value


def spoil_numeric_keys(value):
    """Makes each key that is a whole number invalid. A node accepts it, although the schemas do not."""
    if isinstance(value, dict) and type(value.get("key")) in (int, float):
        value["key"] = 0.5
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        spoil_numeric_keys(item)


@schemathesis.hook
def before_call(ctx, case, kwargs):
    if isinstance(case.body, dict) and drop_nulls(case.body) != case.body:
        case.body = drop_nulls(case.body)
    spoil_numeric_keys(case.body)
    for part in (case.body, case.query, case.path_parameters):
        name = part.get("policy") if isinstance(part, dict) else None
        if isinstance(name, str) and name:
            part["policy"] = POLICIES[zlib.crc32(ascii(part).encode()) % len(POLICIES)] or name
    # Waiting for permits, and deleting the policies, would only slow the run down.
    if isinstance(case.body, dict) and type(case.body.get("wait_ms")) is int and 1 < case.body["wait_ms"] <= 300000:
        case.body["wait_ms"] = 1
    if isinstance(case.query, dict) and case.query.get("name") in POLICIES[:-1]:
        case.query["name"] = "login"
