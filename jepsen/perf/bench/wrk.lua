-- This script makes wrk send checks to the HTTP API, with one thread for each node. Its argument is
-- a file with one request body on each line. ADDRESSES lists the nodes as HOST:PORT.

local addresses, threads = {}, {}
for host, port in os.getenv("ADDRESSES"):gmatch("(%S+):(%d+)") do
  table.insert(addresses, { host, port })
end

function setup(thread)
  table.insert(threads, thread)
  thread.addr = wrk.lookup(unpack(addresses[#threads]))[1]
  thread:set("seed", #threads)
end

local requests = {}
refused = 0 -- It is global so that done can read it.

function init(args)
  math.randomseed(os.time() * #addresses + seed)
  local byBody = {}
  for body in io.lines(args[1]) do
    byBody[body] = byBody[body] or wrk.format("POST", nil, { ["Content-Type"] = "application/json" }, body)
    table.insert(requests, byBody[body])
  end
end

function request()
  return requests[math.random(#requests)]
end

function response(_, _, body)
  if not body:find('"allowed":true', 1, true) then
    refused = refused + 1
  end
end

-- done prints a wrkResult; see wrk.go.
function done(summary, latency)
  local e = summary.errors
  local failures = e.connect + e.read + e.write
  for _, thread in ipairs(threads) do
    failures = failures + thread:get("refused")
  end
  local percentiles = {}
  for p = 0, 99 do
    table.insert(percentiles, latency:percentile(p))
  end
  print(string.format('result: {"Requests": %d, "Failures": %d, "Micros": %d, "PercentileMicros": [%s]}',
    summary.requests, failures, summary.duration, table.concat(percentiles, ",")))
end
