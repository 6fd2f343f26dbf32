"""Repairs balances and journaled quotas after a recovery: python3 repair.py DIRECTORY

DIRECTORY has the journals of the lost nodes and of the new ones, which may be rotated or compressed
with gzip. The program repeats the lost top-ups, revocations and refunds with their references, and
then brings each key's usage to the journal's last totals. It keeps no state, so it is safe to run
again. It exits with 1 and names each key that does not match the journal in the end.

The environment names the cluster and an operator's credential: TKCOORD_URLS, TKCOORD_TOKEN or
TKCOORD_TOKEN_FILE, and TKCOORD_TLS_CA, TKCOORD_TLS_CERT and TKCOORD_TLS_KEY.
"""

import gzip
import json
import os
import ssl
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter, defaultdict
from functools import partial
from itertools import pairwise
from pathlib import Path

TOTALS = ("used", "drawn", "topped_up")
# The references that this program makes up begin with OWN.
OWN = "repair-"


class Problem(Exception):
    """Says why a key or the whole cluster is not repaired."""


class Cluster:
    def __init__(self):
        env = os.environ
        self.url = env.get("TKCOORD_URLS", "http://127.0.0.1:7705").split(",")[0].rstrip("/")
        token = env.get("TKCOORD_TOKEN")
        if not token and env.get("TKCOORD_TOKEN_FILE"):
            token = Path(env["TKCOORD_TOKEN_FILE"]).read_text().strip()
        self.headers = {"Authorization": "Bearer " + token} if token else {}
        tls = ssl.create_default_context(cafile=env.get("TKCOORD_TLS_CA"))
        if env.get("TKCOORD_TLS_CERT"):
            tls.load_cert_chain(env["TKCOORD_TLS_CERT"], env.get("TKCOORD_TLS_KEY"))
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
        )

    def call(self, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/v1/{path}", data, self.headers)
        try:
            with self.opener.open(request, timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise Problem(f"{path}: {error.read().decode().strip()}") from error

    def adjust(self, kind, line, **fields):
        key = {name: line[name] for name in ("policy", "key", "shortened") if name in line}
        self.call("keys/" + kind, key | fields)

    def read_totals(self, line):
        shortened = "true" if line.get("shortened") else "false"
        query = {"policy": line["policy"], "key": line["key"], "shortened": shortened}
        status = self.call("key?" + urllib.parse.urlencode(query))
        return {name: status.get(name, 0) for name in TOTALS}


def read_lines(directory, after):
    """Returns the lines of one cluster whose IDs are above after, in order and without repeats."""
    lines = {}
    for line in scan(directory):
        if line["id"] > after and cluster_of(line["id"]) == cluster_of(after):
            lines[line["id"]] = line
    return [lines[name] for name in sorted(lines)]


def scan(directory):
    return (line for _, line in scan_files(directory))


def scan_files(directory):
    for path in sorted(Path(directory).rglob("*")):
        if not path.is_file():
            continue
        with (gzip.open if path.suffix == ".gz" else open)(path, "rb") as file:
            for number, text in enumerate(file, 1):
                try:
                    yield path, json.loads(text)
                except ValueError as error:
                    if text.endswith(b"\n"):  # Otherwise a crash has cut off the last line.
                        raise Problem(f"{path}:{number} is no line of a journal") from error


def check_files(directory, restored_to, recovery_id):
    """Returns a text for each sign that the files lack lines of the lost cluster."""
    generation = restored_to.rsplit("-", 2)[0]
    spans, gaps = {}, defaultdict(list)  # by file
    for path, line in scan_files(directory):
        if line["kind"] == "gap" and restored_to < line["to"] < recovery_id:
            gaps[path].append(line)
        elif line["kind"] != "gap" and line["id"] < recovery_id:
            first, last = spans.get(path, (line["id"], line["id"]))
            spans[path] = min(first, line["id"]), max(last, line["id"])
    if not any(last >= generation for _, last in spans.values()):
        return [f"{directory} has no line of the lost nodes: add their files"]

    def is_covered(gap):
        return any(
            first <= gap["to"]
            and gap["from"] <= last
            and not any(x["from"] <= gap["to"] and gap["from"] <= x["to"] for x in gaps[path])
            for path, (first, last) in spans.items()
        )

    return [
        f"{gap['node']} lacks the lines from {gap['from']} to {gap['to']}: add another node's files"
        for of_file in list(gaps.values())
        for gap in of_file
        if not is_covered(gap)
    ]


def cluster_of(line_id):
    return line_id.rsplit("-", 3)[0]


def generation_of(line_id):
    return int(line_id.rsplit("-", 3)[1])


def totals_after(line):
    return {name: line.get(name, 0) for name in TOTALS}


def changes_of(line):
    changes = {"used": 0, "drawn": line.get("from_balance", 0), "topped_up": 0}
    if line["kind"] in ("topup", "revoke"):
        changes["topped_up"] = line["amount"]
    else:
        changes["used"] = -line["amount"]
    return changes


def totals_before(line):
    return {name: n - changes_of(line)[name] for name, n in totals_after(line).items()}


def select_current(lines):
    """Returns those lines of one key and count that belong to the window which is still open."""
    last = {}  # by generation, because a recovery renames the windows
    for line in lines:
        generation = generation_of(line["id"])
        if line.get("window", 0) >= last.get(generation, line).get("window", 0):
            last[generation] = line

    def is_current(line):
        newest = last[generation_of(line["id"])]
        is_open = newest.get("window_end_ms", float("inf")) > time.time() * 1000
        return is_open and line.get("window") == newest.get("window")

    return [line for line in lines if is_current(line)]


def compute_totals(lines, restored_generation):
    """Returns the totals that one window would have if no line had been lost.

    Later generations have the lines of new calls, which count, and those of earlier repairs, which
    do not. A repair has made their debits, and has repeated references.
    """
    totals, seen = Counter(totals_before(lines[0])), set()
    for line in lines:
        reference = line.get("reference", "")
        name = (line["kind"], line.get("drawn_by"), reference or line["id"])
        if generation_of(line["id"]) == restored_generation:
            totals = Counter(totals_after(line))
        elif line["kind"] != "incurred" and name not in seen and not reference.startswith(OWN):
            totals.update(changes_of(line))
        seen.add(name)
    return {name: totals[name] for name in TOTALS}


def check_lines(lines, restored_generation):
    """Raises a Problem if the lost lines of one window may not tell the whole truth."""
    for earlier, line in pairwise(lines):
        is_same_generation = generation_of(earlier["id"]) == generation_of(line["id"])
        if is_same_generation and totals_after(earlier) != totals_before(line):
            raise Problem(f"lines before {line['id']} are missing: add the files of other nodes")
    later = {line["kind"] for line in lines if generation_of(line["id"]) != restored_generation}
    if "incurred" in later and later & {"charge", "reserve"}:
        raise Problem("it has served requests since an earlier repair, so its debits are uncertain")


def repeat_adjustment(cluster, line, is_current, journaled):
    """Repeats a lost line if it is an adjustment, or has taken something off an allowance."""
    kind, reference = line["kind"], line.get("reference") or OWN + line["id"]
    if line.get("reference", "").startswith(OWN):
        return
    if "drawn_by" in line:
        # An allowance without lines of its own must not return the same units again.
        if line["amount"] > 0 and line["drawn_by"] not in journaled:
            allowance = line | {"policy": line["drawn_by"]}
            cluster.adjust("refund", allowance, amount=line["amount"], reference=reference)
    elif kind == "refund":
        amount = line["amount"] - line.get("from_balance", 0)
        window = {} if is_current else {"charged_at_ms": line["window"]}
        cluster.adjust(kind, line, amount=amount, reference=reference, **window)
    elif kind == "topup" and is_current:
        cluster.adjust(kind, line, amount=line["amount"], reference=reference)
    elif kind == "revoke" and is_current:
        cluster.adjust(kind, line, reference=reference)


def correct_usage(cluster, line, want):
    """Debits or refunds the key of a line, so that it has the wanted totals."""

    def refund(amount):
        if amount > 0:
            cluster.adjust("refund", line, amount=amount, reference=OWN + os.urandom(16).hex())

    refund(cluster.read_totals(line)["drawn"] - want["drawn"])  # The balance is refunded first.
    got = cluster.read_totals(line)
    missing = want["used"] + want["drawn"] - got["used"] - got["drawn"]
    refund(-missing)
    if missing > 0 and not line.get("shortened"):  # A debit needs the whole key.
        cluster.call("debit", {"policy": line["policy"], "key": line["key"], "cost": missing})
    got = cluster.read_totals(line)
    if got != want:
        raise Problem(f"it has {got}, and the journal has {want}")


def repair(cluster, directory):
    """Repairs all keys that have lost lines, and returns a text for each problem."""
    status = cluster.call("status")
    recovery_id = f"{status['cluster_id']}-{int(status['generation']):014d}-"
    recovery = next(
        (x for x in scan(directory) if x["kind"] == "recovery" and x["id"].startswith(recovery_id)),
        None,
    )
    if recovery is None:
        raise Problem(f"{directory} lacks the line of this recovery: add the journal of a new node")
    restored_generation = generation_of(recovery["restored_to"])
    lines = [x for x in read_lines(directory, recovery["restored_to"]) if "policy" in x]
    lines = [x for x in lines if "@" not in x["policy"]]  # Further windows follow their policy.
    journaled = {line["policy"] for line in lines}
    held = {hold["policy"] for hold in cluster.call("policies").get("holds", [])}
    forgotten = {line["policy"] for line in lines if line["kind"] in ("disable", "forget")}

    counts, problems = defaultdict(list), []
    for line in lines:
        if "key" in line:
            counts[line.get("counter", line["policy"]), line["key"]].append(line)
    # Allowances come first, because their corrections also change the balances.
    balances = {name for name, of_key in counts.items() if any("drawn_by" in x for x in of_key)}
    names = [name for name, of_key in counts.items() if of_key[0]["id"] < recovery["id"]]
    names.sort(key=lambda name: name in balances)

    def repeat(of_key, top_ups):
        current = {line["id"] for line in select_current(of_key)}
        for line in of_key:
            if line["id"] < recovery["id"] and (line["kind"] in ("topup", "revoke")) == top_ups:
                repeat_adjustment(cluster, line, line["id"] in current, journaled)

    repeat_top_ups, repeat_refunds = partial(repeat, top_ups=True), partial(repeat, top_ups=False)

    def check_policy(of_key):
        policy = of_key[-1]["policy"]
        if policy in forgotten:
            raise Problem("a lost change of the policy has ended its lines")
        if policy not in held:
            raise Problem("the policy is not on hold, so its usage may be changing")

    def correct(of_key):
        current = select_current(of_key)
        if current:
            correct_usage(cluster, current[-1], compute_totals(current, restored_generation))
            check_lines(current, restored_generation)
        for line in of_key:
            is_lost_draw = line["id"] < recovery["id"] and "drawn_by" in line and line["amount"] < 0
            if is_lost_draw and line["drawn_by"] not in journaled:
                raise Problem(
                    f"the balance is repaired, but {line['drawn_by']} lacks journal: true, so it "
                    "has lost this key's usage, and its refunds cannot go back to the balance"
                )

    # All top-ups precede the debits, because an allowance draws only on a balance that exists.
    for step in (check_policy, repeat_top_ups, repeat_refunds, correct):
        for name in list(names):
            try:
                step(counts[name])
            except Problem as problem:
                problems.append(f"policy {name[0]}, key {json.dumps(name[1])}: {problem}")
                names.remove(name)
    print(f"{len(names)} counts match the journal, and {len(problems)} do not")
    return problems + check_files(directory, recovery["restored_to"], recovery["id"])


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        sys.exit("\n".join(repair(Cluster(), sys.argv[1])) or 0)
    except (Problem, OSError) as problem:
        sys.exit(str(problem))
