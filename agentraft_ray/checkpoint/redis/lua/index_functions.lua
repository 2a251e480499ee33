-- The keys of the run index (`Keys.index`) are a script's last five keys. Scores are the server's
-- time in microseconds. The scores of EXPIRY are instead the expiry times of the logs in
-- milliseconds, because each writer may have its own retention.

local EXPIRY, FAILED, CANCELLED, OPEN, FINISHED, now =
  KEYS[#KEYS - 4], KEYS[#KEYS - 3], KEYS[#KEYS - 2], KEYS[#KEYS - 1], KEYS[#KEYS]

local function next_score()
  if not now then
    local time = redis.call('TIME')
    now = time[1] * 1000000 + time[2] - 1
  end
  now = now + 1
  return string.format('%d', now)
end

local function ms_from_now(ms)
  if not now then next_score() end
  return string.format('%d', now / 1000 + ms)
end

local function unlist(...)
  for _, key in ipairs({FINISHED, EXPIRY, FAILED, CANCELLED}) do redis.pcall('ZREM', key, ...) end
end

-- Returns true if more entries may have expired.
local function unlist_expired()
  local runs = redis.pcall('ZRANGEBYSCORE', EXPIRY, '-inf', '(' .. ms_from_now(0), 'LIMIT', 0, 1000)
  if #runs > 0 then unlist(unpack(runs)) end
  return #runs == 1000
end

-- Each entry is {run id, score, outcome, expiry}. The keys expire with their last entry.
local function list_finished(entries)
  local runs, scores, expiries = {}, {}, {}
  for i, entry in ipairs(entries) do
    runs[i], scores[2 * i - 1], scores[2 * i], expiries[2 * i - 1], expiries[2 * i] =
      entry[1], entry[2], entry[1], entry[4], entry[1]
  end
  local added = redis.pcall('ZADD', FINISHED, unpack(scores))
  if type(added) ~= 'number' then return end
  if added < #runs then  -- A run id is being reused.
    redis.pcall('ZREM', FAILED, unpack(runs))
    redis.pcall('ZREM', CANCELLED, unpack(runs))
  end
  redis.pcall('ZADD', EXPIRY, unpack(expiries))
  for _, entry in ipairs(entries) do
    local key = entry[3] == 'failed' and FAILED or entry[3] == 'cancelled' and CANCELLED
    if key then redis.pcall('ZADD', key, entry[2], entry[1]) end
  end
  redis.pcall('ZREM', OPEN, unpack(runs))
  unlist_expired()
  local last = redis.pcall('ZRANGE', EXPIRY, -1, -1, 'WITHSCORES')[2]
  if not last then return end
  for _, key in ipairs({FINISHED, EXPIRY, FAILED, CANCELLED}) do
    redis.pcall('PEXPIREAT', key, string.format('%d', last + 1))
  end
end
