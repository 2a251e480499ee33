-- Makes a written file the file of its page, and deletes its rows and runs from the server.
-- Returns 0, and changes nothing, if the file's registration was revoked or anything has changed.
--
-- KEYS: the catalog, the batch's table, its index of sealed rows, the schedule of sweeps, its lane,
-- the six `RunKeys` of each ordinary run, and the run index.
-- ARGV: see the names below. The last three are framed lists: the position, key and entry of each
-- row; the id and head of each ordinary run; and the id, state and length of each run in the lane.
--
-- This file is appended to index_functions.lua, catalog_functions.lua, page_functions.lua and
-- lane_functions.lua.

local TABLE, INDEX, SWEEPS, LANE, call = KEYS[2], KEYS[3], KEYS[4], KEYS[5], redis.call
local registered, published, superseded, series, number, state, withdrawn, sweep, sweep_ms =
  unpack(ARGV, 4, 12)
local rows, ordinary, in_lane = unframe(ARGV[13]), unframe(ARGV[14]), unframe(ARGV[15])
local field, old = page_field(series, number), string.match(state, '^%S+')

local function keys_at(i) return 6 + 3 * (i - 1) end

if page_state(INDEX, series, number) == NAME then return 1 end  -- The first reply was lost.
if call('HGET', CATALOG, 'p:' .. NAME) ~= registered or call('HGET', TABLE, 'pages') ~= series
    or (call('HGET', INDEX, field) or '') ~= state
    or (old and call('HGET', CATALOG, 'n:' .. old) or '0') ~= withdrawn then
  return 0
end
local entry_fields, key_fields, derived_fields, bucket_fields = {}, {}, {}, {}
for row = 1, #rows / 3 do
  local position, key = rows[3 * row - 2], rows[3 * row - 1]
  entry_fields[row], key_fields[row], derived_fields[row] = 'r' .. position, 'k' .. key, 'd' .. key
  bucket_fields[row] = bucket_of(key)
end
for row, entry in ipairs(call_in_chunks('HMGET', TABLE, entry_fields)) do
  if entry ~= rows[3 * row] then return 0 end
end
local runs, row_keys, lane_fields = {}, {}, {}
for run = 1, #in_lane / 3 do
  runs[run] = in_lane[3 * run - 2]
  row_keys[run] = string.sub(runs[run], -ROW_KEY_CHARS)
  add_lane_fields(lane_fields, row_keys[run], in_lane[3 * run])
end
for run, found in ipairs(call_in_chunks('HMGET', LANE, row_keys)) do
  if found ~= in_lane[3 * run - 1] then return 0 end
end
for i = 1, #ordinary, 2 do
  local m = redis.pcall('HMGET', KEYS[keys_at(i)], 'status', 'head')
  if m[1] ~= 'finished' or m[2] ~= ordinary[i + 1] then return 0 end
  runs[#runs + 1] = ordinary[i]
end

call('HDEL', CATALOG, 'p:' .. NAME)
call('HSET', CATALOG, 'f:' .. NAME, published)
if old then call('HSET', CATALOG, 'f:' .. old, superseded) end
call('HSET', INDEX, field, NAME .. ' 0', 'series', series)
call('ZADD', SWEEPS, 'NX', ms_from_now(sweep_ms), sweep)
local stored, buckets, changed = call_in_chunks('HMGET', INDEX, bucket_fields), {}, {}
for row, value in ipairs(call_in_chunks('HMGET', TABLE, key_fields)) do
  local key, name = rows[3 * row - 1], bucket_fields[row]
  if value then
    buckets[name] = (buckets[name] or stored[row] or '') .. index_record(key, series, number, value)
    changed[#changed + 1] = name
    changed[#changed + 1] = buckets[name]  -- The last value of a bucket has all its new records.
  end
end
call_in_chunks('HSET', INDEX, changed)
for _, fields in ipairs({entry_fields, key_fields, derived_fields}) do
  call_in_chunks('HDEL', TABLE, fields)
end
call_in_chunks('HDEL', LANE, lane_fields)
for i = 1, #ordinary, 2 do call('UNLINK', unpack(KEYS, keys_at(i), keys_at(i) + 5)) end
for from = 1, #runs, 1000 do
  local to = math.min(from + 999, #runs)
  unlist(unpack(runs, from, to))
  call('ZREM', SWEEPS, unpack(runs, from, to))
end
return 1
