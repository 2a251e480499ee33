-- KEYS: the format mark, and the index.
-- ARGV: the grace period in microseconds, then pairs of (move, run id).
--
-- An entry younger than the grace period may belong to a run that is being created, so it is not
-- swept. For the same reason, a repeated submission renews an older entry. The moves include:
--
-- - "finish": The run was open until now, so an older finished entry belongs to an earlier run with
--   the same id. The move is followed by the milliseconds until the log expires, and the outcome.
-- - "keep": The run was already finished when it was resubmitted, and stays where it is. This move
--   never lists a run, because the run may have been archived in the meantime.
-- - "reopen": A finished run is being retried.
--
-- This file is appended to index_functions.lua.

local GRACE, entries = tonumber(ARGV[1]), {}

local function list_entries()
  if #entries > 0 then list_finished(entries) end
  entries = {}
end

for i = 2, #ARGV, 2 do
  local run, how, ttl_ms, outcome = ARGV[i + 1], string.match(ARGV[i], '^(%a+) ?(%d*) ?(.*)')
  if #entries == 200 or how ~= 'finish' then list_entries() end
  local score, since = next_score(), redis.call('ZSCORE', OPEN, run)
  if how == 'open' then
    redis.call('SET', KEYS[1], FORMAT, 'NX')  -- The server may have lost its data.
    if not since or now - since > GRACE then redis.call('ZADD', OPEN, score, run) end
  elseif how == 'keep' then
    if redis.call('ZSCORE', FINISHED, run) then redis.call('ZREM', OPEN, run) end
  elseif how == 'finish' then
    local ended = redis.call('ZSCORE', FINISHED, run)
    local is_earlier = since and ended and tonumber(ended) < tonumber(since)
    if not ended or is_earlier then
      entries[#entries + 1] = {run, score, outcome, ms_from_now(ttl_ms)}
    else
      redis.call('ZREM', OPEN, run)
    end
  elseif how == 'sweep' then
    if since and now - since > GRACE then redis.call('ZREM', OPEN, run) end
  elseif how == 'drop' then
    unlist(run)
  elseif how == 'reopen' then
    redis.call('ZADD', OPEN, score, run)
    unlist(run)
  end
end
list_entries()
return 1
