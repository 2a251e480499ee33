-- The script that performs every write to a run. Its function `append` enforces the fencing.
--
-- ARGV: the longest retention in ms, inbox limit, number of items, all items in one
-- string, and 1 if the script also maintains the index. Separate arguments for the items would cost
-- Valkey more than the rest of the script. On a Redis Cluster, the index is in another slot, so the
-- script cannot maintain it.
--
-- An item is its `Op` in one byte, followed by its fields (see `frame`). A list is its length
-- followed by its elements, and blobs are a list of alternating names and data. The fields are:
--
-- - APPEND: one byte each for wide (0 or 1, or 2 to reopen the run), status and lease valid; token,
--   expected token, committed steps (four bytes, signed), index (four bytes), append id, head, new
--   head, number of records (four bytes), records. If wide: outcome, 'acted' or '', blobs, needed
--   blobs, taken commands.
-- - ADMIT: admission, records, head, nonce, owner token, append id, label, retention, blobs, the
--   key of a batch row or '', and the file of its page that lacks the run. With a row's key, the
--   item has two more keys: the batch's table and its index of sealed rows. Returns {'sealed'} if
--   the row's page has another file, which may contain the run.
-- - PUSH: command id, body, nonce. The nonce distinguishes a retry from another command with the
--   same id.
-- - DELETE: the pointer of an archived run, or ''.
-- - META, ERASE: no fields.
-- - ARCHIVE: head, `restored`, pointer, expiry of the file in ms. Returns 1 if the tombstone now
--   has this pointer, and 0 if the run has changed.
-- - RESTORE: pointer, label, committed steps, records, blobs.
-- - LIST: the entries to add and the entries to remove. Its only key is the index of waits.
-- - CHANGE: consumed, appended, TTL in seconds or 0, and four lists of alternating fields and
--   values: expected, values, ceilings, increments (see `TableChange`). Its only key is the table.
--   Returns {applied, version, journal}, plus 1 if an expected field may be sealed.
-- - SCHEDULE: a list of alternating names and delays in ms, or '' to remove the name. Its only key
--   is the schedule of sweeps.
-- - HOLD: the new retention of an unfinished run. It has the keys of META.
-- - LANE: finished (one byte), position of the first record and number of records (four bytes
--   each), run id, expected state, new state, records. Its key is the lane. Without an expected
--   state, it admits the run: the delay of its sweep in ms follows, and its further keys are the
--   run's meta and tombstone, the index of sealed rows and the schedule of sweeps. Returns 1, or 0
--   if the write must be repeated as an ADMIT or APPEND.
-- - LIFETIME: no fields, and the keys of META. Returns {has log, age in ms or -1, retention}, or 0.
--
-- KEYS: the keys of each item in order, followed by the format mark and the index keys. An item has
-- all six `RunKeys`, except that META and a non-wide APPEND have the first three. In an item
-- that changes the first run of a row, they follow the key of the batch's lane.
--
-- Replies: a number means success (1 for APPEND, and for an ADMIT that created the run). An array
-- that starts with a string means rejection. META, and ADMIT for an existing run, return {created,
-- token, index, head, status, admission, outcome, expired, size}, plus the pointer of an archived
-- run. A tombstone is {admission, outcome, head, token, append id}, plus the pointer and expiry of
-- an archived run, plus {retention, finish time} unless the run was erased. Without the index, an
-- APPEND that finishes a run returns 2 plus the milliseconds until its log expires.
--
-- This file is appended to index_functions.lua, page_functions.lua and lane_functions.lua.

local KEYS, HAS_INDEX, STATUS = KEYS, ARGV[5] == '1', {'open', 'parked', 'finished'}
local LONGEST_MS, INBOX_MAX = ARGV[1], tonumber(ARGV[2])
local NO_OWNER, NOTHING = '0:', {}
local items, cursor = ARGV[4], 1
local unpack_fields, byte, format, call, try =
  struct.unpack, string.byte, string.format, redis.call, redis.pcall

local function take()
  local field
  field, cursor = unpack_fields('>I4c0', items, cursor)
  return field
end

local function take_many(count)
  local list = {}
  for i = 1, count do list[i], cursor = unpack_fields('>I4c0', items, cursor) end
  return list
end

local function take_list()
  local count = take()
  return count == '0' and NOTHING or take_many(tonumber(count))
end

local function failed(problem, key)
  if string.find(problem, 'WRONGTYPE', 1, true) then return {'foreign', key} end
  return {'error', problem}
end

local function foreign(key, kind)
  local found = redis.pcall('TYPE', key)
  if found.err then return {'error', found.err} end
  if found.ok ~= 'none' and found.ok ~= kind then return {'foreign', key} end
end

local function has_side_keys(at)
  return try('EXISTS', KEYS[at + 2], KEYS[at + 3], KEYS[at + 4], KEYS[at + 5]) ~= 0
end

local function foreign_among(at)
  return foreign(KEYS[at + 2], 'string') or foreign(KEYS[at + 3], 'hash')
    or foreign(KEYS[at + 4], 'hash') or foreign(KEYS[at + 5], 'hash')
end

local function length(key)
  local found = try('LLEN', key)
  if type(found) == 'table' then return 0, failed(found.err, key) end
  return found
end

local function read_tombstone(at)
  local packed = redis.pcall('GET', KEYS[at + 2])
  if not packed then
    if redis.call('EXISTS', KEYS[at]) == 1 then return nil, {'foreign', KEYS[at]} end
    return nil
  end
  if type(packed) == 'table' then return nil, failed(packed.err, KEYS[at + 2]) end
  local ok, stone = pcall(cmsgpack.unpack, packed)
  if not ok or type(stone) ~= 'table' or #stone < 5 or #stone > 8 then
    return nil, {'foreign', KEYS[at + 2]}
  end
  local life = #stone % 2 == 0 and table.remove(stone) or nil
  if life and type(life) ~= 'table' then return nil, {'foreign', KEYS[at + 2]} end
  local pointer = stone[6] and tonumber(ms_from_now(0)) < tonumber(stone[7]) and stone[6] or nil
  return {admission = stone[1], outcome = stone[2], head = stone[3], token = stone[4],
    last = stone[5], pointer = pointer, ends = stone[7], life = life}
end

local function write_tombstone(at, stone, pointer, ends)
  local ttl_ms = math.max(call('PTTL', KEYS[at + 2]), (ends or stone.ends) - ms_from_now(0), 1)
  local fields = {stone.admission, stone.outcome, stone.head, stone.token, stone.last}
  if pointer then fields[6], fields[7] = pointer, ends end
  fields[#fields + 1] = stone.life
  call('SET', KEYS[at + 2], cmsgpack.pack(fields), 'PX', format('%d', ttl_ms))
end

-- Once the log of a held run is deleted, its id is reserved for only the recorded period.
local function release_id(at, stone)
  local id_ms = stone and stone.life and string.match(stone.life[1], '^%d+ (%d+) ')
  if id_ms then call('PEXPIREAT', KEYS[at + 2], format('%d', stone.life[2] + id_ms)) end
end

local function describe(at, created)
  local m = redis.pcall('HMGET', KEYS[at], 'token', 'head', 'status', 'admission', 'outcome',
    'size')
  if m.err then return failed(m.err, KEYS[at]) end
  if m[1] then
    local index, problem = length(KEYS[at + 1])
    return problem or {created, m[1], index, m[2], m[3], m[4], m[5] or '', 0, tonumber(m[6])}
  end
  local stone, problem = read_tombstone(at)
  if stone then
    return {0, stone.token, 0, stone.head, 'finished', stone.admission, stone.outcome, 1, 0,
      stone.pointer}
  end
  return problem or {'missing'}
end

local function push_all(log, records)
  if #records == 1 then
    call('RPUSH', log, records[1])
    return #records[1]
  end
  local size = 0
  for from = 1, #records, 200 do
    call('RPUSH', log, unpack(records, from, math.min(from + 199, #records)))
  end
  for i = 1, #records do size = size + #records[i] end
  return size
end

local function put_blobs(key, blobs)
  local size = 0
  for i = 1, #blobs, 2 do
    if redis.call('HSETNX', key, blobs[i], blobs[i + 1]) == 1 then size = size + #blobs[i + 1] end
  end
  return size
end

local function run_id(at) return string.match(KEYS[at], '{([^}]*)') end

-- The index holds only hints, which readers correct, so it never makes an append fail.
-- Finished runs are moved in batches.
local ended = {}

local function list_ended()
  if #ended > 0 then list_finished(ended) end
  ended = {}
end

local function list_end(id, outcome, log_ms)
  ended[#ended + 1] = {id, next_score(), outcome, ms_from_now(log_ms)}
  if #ended == 200 then list_ended() end
end

-- Writes the tombstone of a finished run, lets its keys expire, and returns the log's retention.
local function retire(at, outcome, head, token, append_id, has_more, ended_ms)
  local m = call('HMGET', KEYS[at], 'admission', 'retention')
  local log_ms, id_ms = string.match(m[2] or '', '^(%d+) (%d+)$')
  -- The run has holders.
  if not log_ms then log_ms, id_ms = LONGEST_MS, LONGEST_MS end
  local life = {m[2] or '', tonumber(ended_ms)}
  local stone = cmsgpack.pack({m[1], outcome, head, token, append_id, life})
  call('SET', KEYS[at + 2], stone, 'PX', id_ms == '0' and '1' or id_ms)
  for k = 0, has_more and 5 or 1 do
    if k ~= 2 then call('PEXPIRE', KEYS[at + k], log_ms) end
  end
  return log_ms
end

local function finish(at, outcome, head, token, append_id, has_more)
  local log_ms = retire(at, outcome, head, token, append_id, has_more, ms_from_now(0))
  if HAS_INDEX then list_end(run_id(at), outcome, log_ms) end
  return HAS_INDEX and 1 or 2 + log_ms
end

-- A run that has started an effect keeps its id for good, unless it has holders.
local function reserve_id(meta)
  local log_ms = string.match(call('HGET', meta, 'retention') or '', '^(%d+) %d+$')
  if log_ms then call('HSET', meta, 'retention', log_ms .. ' ' .. LONGEST_MS) end
end

local function reopen(at)
  -- DEL comes first. Otherwise a full server would reject only the index update.
  redis.call('DEL', KEYS[at + 2], KEYS[at + 4])
  if HAS_INDEX then
    list_ended()
    if type(try('ZADD', OPEN, next_score(), run_id(at))) == 'number' then unlist(run_id(at)) end
  end
  for _, k in ipairs({at, at + 1, at + 3, at + 5}) do redis.call('PERSIST', KEYS[k]) end
end

local function blob_missing(key, needed, brought)
  local here = {}
  for i = 1, #brought, 2 do here[brought[i]] = true end
  for _, name in ipairs(needed) do
    if not here[name] and redis.call('HEXISTS', key, name) == 0 then return true end
  end
end

local function append_without_log(at, token, expected, append_id)
  local stone, problem = read_tombstone(at)
  if problem then return problem end
  if not stone then return {'missing', NO_OWNER, 0, ''} end
  if stone.token == token and stone.last == append_id then return 1 end
  return {stone.token == expected and 'finished' or 'fenced', stone.token, 0, stone.head}
end

-- Each operation consumes all its fields and keys first, regardless of its result.
local next_key = 1

local function take_keys(count)
  next_key = next_key + count
  return next_key - count
end

-- Moves a run from its lane to its own keys. It stays if another program has taken one of those,
-- which the operation then reports.
local function leave_lane(at, lane)
  local key = string.sub(run_id(at), -ROW_KEY_CHARS)
  local state = try('HGET', lane, key)
  if type(state) ~= 'string' or call('EXISTS', unpack(KEYS, at, at + 2)) > 0 then return end
  local m, meta = {}, {}
  for i, value in ipairs(unframe(state)) do
    m[STATE_FIELDS[i]], meta[2 * i - 1], meta[2 * i] = value, STATE_FIELDS[i], value
  end
  local fields = add_lane_fields({}, key, m.record_count)
  local values = call('HMGET', lane, unpack(fields))
  call('HDEL', lane, unpack(fields))  -- A full server accepts a script that starts with a removal.
  call('HSET', KEYS[at], unpack(meta, 1, #meta - 2))
  for i = 3, #values do
    if not values[i] then break end  -- Readers report the damaged log.
    call('RPUSH', KEYS[at + 1], values[i])
  end
  if m.status == 'finished' then
    retire(at, m.outcome, m.head, m.token, m.last, false, values[2] or ms_from_now(0))
  end
end

local function take_lane()
  return string.sub(KEYS[next_key], -5) == ':lane' and KEYS[take_keys(1)]
end

-- Takes the keys of a run that is about to change, which therefore leaves its lane.
local function take_run(count)
  local lane = take_lane()
  local at = take_keys(count)
  if lane then leave_lane(at, lane) end
  return at
end

-- Returns the reply to an append that does not simply continue an open log,
-- or nil if the append may be written anyway.
local function refusal(at, m, wide, leased, token, expected, position, append_id, head)
  if m.err then return failed(m.err, KEYS[at]) end
  local owner = m[1]
  if not owner then return append_without_log(at, token, expected, append_id) end
  if owner == token and call('HGET', KEYS[at], 'last') == append_id then return 1 end
  local index, problem = length(KEYS[at + 1])
  if owner ~= expected then return {'fenced', owner, index, m[3]} end
  if m[2] == 'finished' and wide ~= 2 then return {'finished', owner, index, m[3]} end
  if leased == 1 and m[2] == 'open' then return {'leased', owner, index, m[3]} end
  if problem then return problem end
  if index ~= position or m[3] ~= head then return {'moved', owner, index, m[3]} end
end

local function append()
  local wide, status, leased, token, expected, committed, position, append_id, head, new_head,
    count, outcome, acted, blobs, needs, taken
  wide, status, leased, token, expected, committed, position, append_id, head, new_head, count,
    cursor = unpack_fields('>BBBI4c0I4c0i4I4I4c0I4c0I4c0I4', items, cursor)
  local at, records = take_run(wide > 0 and 6 or 3), count == 1 and {take()} or take_many(count)
  if wide > 0 then
    outcome, acted, blobs, needs, taken = take(), take(), take_list(), take_list(), take_list()
  end
  local meta, log = KEYS[at], KEYS[at + 1]
  status = STATUS[status]

  local m = try('HMGET', meta, 'token', 'status', 'head', 'size', 'committed')
  if m[1] ~= expected or m[2] ~= 'open' or m[3] ~= head or leased == 1 or count == 0
      or try('LLEN', log) ~= position then
    local answer = refusal(at, m, wide, leased, token, expected, position, append_id, head)
    if answer then return answer end
  end
  local size, has_more = m[4], false
  if wide > 0 then
    has_more = #blobs > 0 or has_side_keys(at)
    local problem = has_more and foreign_among(at)
    if problem then return problem end
    if #needs > 0 and blob_missing(KEYS[at + 3], needs, blobs) then
      return {'no_blob', expected, position, head}
    end
    size = size + put_blobs(KEYS[at + 3], blobs)
    if m[2] == 'finished' then reopen(at) end
    for i = 1, #taken do
      call('HDEL', KEYS[at + 4], taken[i])
      call('HSETNX', KEYS[at + 5], taken[i], '')  -- A failover may have lost the push.
    end
  end
  size = format('%d', size + push_all(log, records))
  committed = committed < 0 and m[5] or format('%d', committed)
  if expected == token and m[2] == status and wide == 0 then
    call('HSET', meta, 'last', append_id, 'head', new_head, 'size', size, 'committed', committed)
    return 1
  end
  if status ~= 'finished' then outcome = '' end
  call('HSET', meta, 'last', append_id, 'head', new_head, 'size', size, 'committed', committed,
    'token', token, 'status', status, 'outcome', outcome)
  if acted == 'acted' then reserve_id(meta) end
  if status == 'finished' then return finish(at, outcome, new_head, token, append_id, has_more) end
  return 1
end

local function admit()
  local at = take_run(6)
  local admission, records, head, nonce, token, append_id =
    take(), take_list(), take(), take(), take(), take()
  local label, retention, blobs = take(), take(), take_list()
  local row, searched = take(), take()
  local batch_at = row ~= '' and take_keys(2)
  if try('EXISTS', unpack(KEYS, at, at + 5)) ~= 0 then
    local present = describe(at, 0)
    if present[1] ~= 'missing' then
      if present[1] == 0 and call('HGET', KEYS[at], 'nonce') == nonce then present[1] = 1 end
      return present
    end
    local problem = foreign(KEYS[at + 1], 'none') or foreign_among(at)
    if problem then return problem end
  end
  if batch_at then
    local problem = foreign(KEYS[batch_at + 1], 'hash')
    if problem then return problem end
    local series, number = find_key(KEYS[batch_at + 1], row)
    if series and page_state(KEYS[batch_at + 1], series, number) ~= searched then
      return {'sealed'}
    end
  end
  if HAS_INDEX then
    local problem = foreign(OPEN, 'zset')
    if problem then return problem end
    call('SET', KEYS[#KEYS - 5], FORMAT, 'NX')  -- The server may have lost its data.
    call('ZADD', OPEN, next_score(), run_id(at))
  end
  local size = format('%d', put_blobs(KEYS[at + 3], blobs) + push_all(KEYS[at + 1], records))
  call('HSET', KEYS[at], 'token', token, 'last', append_id, 'status', 'open', 'head', head,
    'size', size, 'admission', admission, 'nonce', nonce, 'committed', '0', 'label', label,
    'retention', retention)
  if batch_at then list_derived(KEYS[batch_at], row, run_id(at)) end
  return 1
end

local is_marked = false

-- Lists a run that is about to enter a lane, or returns false if it may exist elsewhere.
local function open_in_lane(id, key, at, sweep_ms)
  if call('EXISTS', KEYS[at], KEYS[at + 1]) > 0 then return false end
  local is_readable, series = pcall(find_key, KEYS[at + 2], key)
  if not is_readable or series then return false end
  if not is_marked then call('SET', KEYS[#KEYS - 5], FORMAT, 'NX') end
  is_marked = true
  return type(try('ZADD', KEYS[at + 3], ms_from_now(sweep_ms), id)) == 'number'
    and type(try('ZADD', OPEN, next_score(), id)) == 'number'
end

local function write_lane()
  local is_finished, first, count, id, expected, new
  is_finished, first, count, id, expected, new, cursor =
    unpack_fields('>BI4I4I4c0I4c0I4c0', items, cursor)
  local lane, key = KEYS[take_keys(1)], string.sub(id, -ROW_KEY_CHARS)
  local fields = {key, new}
  for i = 1, count do
    fields[2 * i + 1], fields[2 * i + 2] = format('%s:%d', key, first + i - 1), take()
  end
  local at, sweep_ms = expected == '' and take_keys(4), expected == '' and take()
  local state = try('HGET', lane, key) or ''
  if state == new then return 1 end  -- The first reply was lost.
  if state ~= expected or at and not open_in_lane(id, key, at, sweep_ms) then return 0 end
  if is_finished == 1 then
    fields[2 * count + 3], fields[2 * count + 4] = key .. ':end', ms_from_now(0)
  end
  call('HSET', lane, unpack(fields))
  if is_finished == 1 then list_end(id, 'succeeded', LONGEST_MS) end
  return 1
end

local function push()
  local at, e = take_run(6), {id = take(), body = take(), nonce = take()}
  local status = redis.pcall('HGET', KEYS[at], 'status')
  if type(status) == 'table' then return failed(status.err, KEYS[at]) end
  if not status then return 0 end
  local problem = foreign_among(at)
  if problem then return problem end
  local nonce = redis.call('HGET', KEYS[at + 5], e.id)
  if nonce then return (nonce == e.nonce or nonce == '') and 1 or 0 end
  if status == 'finished' then return 0 end
  if redis.call('HLEN', KEYS[at + 4]) >= INBOX_MAX then return {'full'} end
  local position = string.format('%012d', redis.call('HLEN', KEYS[at + 5]))
  redis.call('HSET', KEYS[at + 5], e.id, e.nonce)
  redis.call('HSET', KEYS[at + 4], e.id, position .. e.body)
  return 1
end

local function delete()
  local at, pointer = take_run(6), take()
  local m = redis.pcall('HMGET', KEYS[at], 'status', 'size')
  if m.err then return failed(m.err, KEYS[at]) end
  if not m[1] then
    local stone = read_tombstone(at)
    if not stone or not stone.pointer then return 0 end
    if stone.pointer ~= pointer then return {'archived', stone.pointer, stone.outcome} end
    call('UNLINK', KEYS[at])  -- Makes a full server accept the next write.
    write_tombstone(at, stone)
    release_id(at, stone)
    return 0
  end
  if m[1] ~= 'finished' then return {'unfinished', m[1]} end
  local problem = foreign(KEYS[at + 1], 'list') or foreign_among(at)
  if problem then return problem end
  redis.call('UNLINK', KEYS[at + 1], KEYS[at + 3], KEYS[at + 4], KEYS[at + 5], KEYS[at])
  release_id(at, (read_tombstone(at)))
  return tonumber(m[2])
end

-- A restored run rejects every file that was written before its restoration,
-- because such a file may be deleted.
local function archive()
  local at, head, restored, pointer, ends = take_run(6), take(), take(), take(), take()
  local m = try('HMGET', KEYS[at], 'admission', 'outcome', 'head', 'token', 'last', 'status',
    'restored')
  if not m[1] then
    local stone = read_tombstone(at)
    return stone and stone.pointer == pointer and 1 or 0
  end
  if m[6] ~= 'finished' or m[3] ~= head or (m[7] or '') ~= restored or foreign_among(at) then
    return 0
  end
  call('UNLINK', KEYS[at + 1], KEYS[at + 3], KEYS[at + 4], KEYS[at + 5], KEYS[at])
  write_tombstone(at, {admission = m[1], outcome = m[2], head = head, token = m[4], last = m[5],
    life = (read_tombstone(at) or NOTHING).life}, pointer, ends)
  return 1
end

local function restore()
  local at, pointer, label, committed, records, blobs =
    take_keys(6), take(), take(), take(), take_list(), take_list()
  local stone = try('EXISTS', KEYS[at]) == 0 and read_tombstone(at)
  if not stone or stone.pointer ~= pointer then return 0 end
  local problem = foreign(KEYS[at + 1], 'none') or foreign_among(at)
  if problem then return problem end
  local size = format('%d', put_blobs(KEYS[at + 3], blobs) + push_all(KEYS[at + 1], records))
  call('HSET', KEYS[at], 'token', stone.token, 'last', stone.last, 'status', 'finished',
    'head', stone.head, 'size', size, 'admission', stone.admission, 'outcome', stone.outcome,
    'committed', committed, 'label', label, 'restored', pointer,
    'retention', stone.life and stone.life[1] or '')
  for _, k in ipairs({at, at + 1, at + 3}) do call('PEXPIREAT', KEYS[k], stone.ends) end
  write_tombstone(at, stone)
  return 1
end

-- The tombstone of an erased run never expires, and fences every owner.
local function erase()
  local lane = take_lane()
  local at = take_keys(6)
  if lane then
    call('UNLINK', unpack(KEYS, at, at + 2))  -- Foreign data would keep the run in its lane.
    leave_lane(at, lane)
  end
  call('UNLINK', unpack(KEYS, at, at + 5))
  call('SET', KEYS[at + 2], cmsgpack.pack({'', 'erased', string.rep('\0', 32), NO_OWNER, ''}))
  return 1
end

local function meta() return describe(take_keys(3), 0) end

local function change()
  local key, consumed, appended, ttl_s = KEYS[take_keys(1)], take(), take(), take()
  local expected, values, ceilings, increments = take_list(), take_list(), take_list(), take_list()
  local found = try('HMGET', key, '', '+', 'pages')
  if found.err then return failed(found.err, key) end
  local version, journal = found[1] or '', found[2] or ''
  local holds = string.sub(journal, 1, #consumed) == consumed
  local names = {}
  for i = 1, holds and #expected or 0, 2 do names[#names + 1] = expected[i] end
  for i, value in ipairs(call_in_chunks('HMGET', key, names)) do
    if not value and found[3] and expected[2 * i] ~= '' then return {0, version, journal, 1} end
    holds = (value or '') == expected[2 * i]
    if not holds then break end
  end
  for i = 1, #ceilings, 2 do
    holds = holds and tonumber(call('HGET', key, ceilings[i]) or 0) <= tonumber(ceilings[i + 1])
  end
  if not holds then return {0, version, journal} end
  call_in_chunks('HSET', key, values)
  for i = 1, #increments, 2 do call('HINCRBY', key, increments[i], increments[i + 1]) end
  if consumed ~= '' then journal = string.sub(journal, #consumed + 1) end
  if consumed ~= '' or appended ~= '' then
    journal = journal .. appended
    call('HSET', key, '+', journal)
  end
  if ttl_s == '0' or journal ~= '' then call('PERSIST', key) else call('EXPIRE', key, ttl_s) end
  return {1, call('HGET', key, '') or '', journal}
end

local function list()
  local key, added, removed = KEYS[take_keys(1)], take_list(), take_list()
  local problem = foreign(key, 'zset')
  if problem then return problem end
  for i = 1, #added do call('ZADD', key, 0, added[i]) end
  for i = 1, #removed do call('ZREM', key, removed[i]) end
  return 1
end

local function schedule()
  local key, delays = KEYS[take_keys(1)], take_list()
  local problem = foreign(key, 'zset')
  if problem then return problem end
  for i = 1, #delays, 2 do
    if delays[i + 1] == '' then
      call('ZREM', key, delays[i])
    else
      call('ZADD', key, ms_from_now(delays[i + 1]), delays[i])
    end
  end
  return 1
end

local function lifetime()
  local at = take_keys(3)
  local m, stone = try('HMGET', KEYS[at], 'status', 'retention'), read_tombstone(at)
  if m.err then return failed(m.err, KEYS[at]) end
  if not stone then return m[1] and {1, -1, m[2] or ''} or 0 end
  local has_log = (m[1] or stone.pointer) and 1 or 0
  if not stone.life then return {has_log, -1, ''} end
  return {has_log, math.max(0, ms_from_now(0) - stone.life[2]), stone.life[1]}
end

local function hold()
  local key, retention = KEYS[take_run(3)], take()
  local status = try('HGET', key, 'status')
  if status == 'open' or status == 'parked' then call('HSET', key, 'retention', retention) end
  return 1
end

local ops = {append, admit, push, delete, meta, change, archive, restore, list, erase,
  schedule, lifetime, hold, write_lane}
local answers = {}
for i = 1, tonumber(ARGV[3]) do
  cursor = cursor + 1
  answers[i] = ops[byte(items, cursor - 1)]()
end
list_ended()
return answers
