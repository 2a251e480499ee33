"""The Lua scripts that write run logs on a Redis server, and the layout of all keys.

The scripts let only a run's current owner append to its log. This module also encodes the scripts'
arguments and decodes their replies. It does no I/O.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from typing import Any, NamedTuple

from agentraft_ray._util.identity import GENESIS, NO_OWNER, OwnerToken
from agentraft_ray.checkpoint.base import (
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    ArchivePointer,
    NewRun,
    RunMeta,
)
from agentraft_ray.errors import ForeignKey, StoreError

__all__ = [
    "DENIED",
    "DOCUMENTS",
    "FIELDS",
    "INDEX",
    "INDEX_FUNCTIONS",
    "KEEP_SAVED",
    "NOTIFY",
    "POINTER",
    "RELEASE",
    "RENEW",
    "REVOKED",
    "SAVE",
    "TRANSITION",
    "Keys",
    "Op",
    "admission_of",
    "admit_item",
    "answer_of",
    "append_item",
    "as_store_error",
    "frame",
    "frame_list",
    "meta_of",
    "refused",
    "sha1",
]


_length = struct.Struct(">I").pack
_numbers = struct.Struct(">iI").pack
_one_record = struct.Struct(">iII32sI32sI32sII").pack


@cache
def sha1(script: str) -> str:
    """Return the SHA-1 digest under which a server caches a script."""
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


class Op:
    """The operation codes of the `TRANSITION` Lua script. Each item starts with its code."""

    APPEND = b"\x01"
    ADMIT = b"\x02"
    PUSH = b"\x03"
    DELETE = b"\x04"
    META = b"\x05"
    PUT = b"\x06"
    SWAP = b"\x07"
    ARCHIVE = b"\x08"
    RESTORE = b"\x09"


def frame(fields: Iterable[bytes]) -> bytes:
    """Concatenate fields, each prefixed with its four-byte length."""
    return b"".join([_length(len(field)) + field for field in fields])


def frame_list(elements: Sequence[bytes]) -> list[bytes]:
    """Return the fields that encode a list: its length, followed by its elements."""
    return [b"%d" % len(elements), *elements]


# The keys of the run index (`Keys.index`) are a script's last five keys. Scores are the server's
# time in microseconds. The scores of EXPIRY are instead the expiry times of the logs in
# milliseconds, because each writer may have its own retention.
INDEX_FUNCTIONS = """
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
"""

# KEYS: tombstone. Returns the tombstone's archive pointer, if it has one that has not expired.
POINTER = """
local packed = redis.pcall('GET', KEYS[1])
local ok, stone = pcall(cmsgpack.unpack, type(packed) == 'string' and packed)
return ok and type(stone) == 'table' and #stone == 7
  and redis.call('TIME')[1] * 1000 < tonumber(stone[7]) and stone[6]
"""

# KEYS: hashes. ARGV: fields. Returns the values of each hash; a key of another type has none.
FIELDS = """
local found = {}
for i, key in ipairs(KEYS) do
  found[i] = redis.pcall('HMGET', key, unpack(ARGV))
  if found[i].err then
    if not string.find(found[i].err, 'WRONGTYPE', 1, true) then return found[i] end
    found[i] = {}
  end
end
return found
"""

# KEYS: the index. ARGV: the grace period in microseconds, then pairs of (move, run id).
#
# An entry younger than the grace period may belong to a run that is being created, so it is not
# swept. For the same reason, a repeated submission renews an older entry. The moves include:
#
# - "finish": The run was open until now, so an older finished entry belongs to an earlier run with
#   the same id. The move is followed by the milliseconds until the log expires, and the outcome.
# - "keep": The run was already finished when it was resubmitted, and stays where it is. This move
#   never lists a run, because the run may have been archived in the meantime.
# - "reopen": A finished run is being retried.
INDEX = f"""{INDEX_FUNCTIONS}
local GRACE, entries = tonumber(ARGV[1]), {{}}

local function list_entries()
  if #entries > 0 then list_finished(entries) end
  entries = {{}}
end

for i = 2, #ARGV, 2 do
  local run, how, ttl_ms, outcome = ARGV[i + 1], string.match(ARGV[i], '^(%a+) ?(%d*) ?(.*)')
  if #entries == 200 or how ~= 'finish' then list_entries() end
  local score, since = next_score(), redis.call('ZSCORE', OPEN, run)
  if how == 'open' then
    if not since or now - since > GRACE then redis.call('ZADD', OPEN, score, run) end
  elseif how == 'keep' then
    if redis.call('ZSCORE', FINISHED, run) then redis.call('ZREM', OPEN, run) end
  elseif how == 'finish' then
    local ended = redis.call('ZSCORE', FINISHED, run)
    local is_earlier = since and ended and tonumber(ended) < tonumber(since)
    if not ended or is_earlier then
      entries[#entries + 1] = {{run, score, outcome, ms_from_now(ttl_ms)}}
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
"""

# The script that performs every write to a run. Its function `append` enforces the fencing.
#
# ARGV: retention in ms, tombstone lifetime in ms, inbox limit, number of items, all items in one
# string, and 1 if the script also maintains the index. Separate arguments for the items would cost
# Valkey more than the rest of the script. On a Redis Cluster, the index is in another slot, so the
# script cannot maintain it.
#
# An item is its `Op` in one byte, followed by its fields (see `frame`). A list is its length
# followed by its elements, and blobs are a list of alternating names and data. The fields are:
#
# - APPEND: one byte each for wide (0 or 1, or 2 to reopen the run), status and lease valid; token,
#   expected token, committed steps (four bytes, signed), index (four bytes), append id, head, new
#   head, number of records (four bytes), records. If wide: outcome, blobs, needed blobs, taken
#   commands.
# - ADMIT: admission, records, head, nonce, owner token, append id, label, blobs.
# - PUSH: command id, body, nonce. The nonce distinguishes a retry from another command with the
#   same id.
# - DELETE: the pointer of an archived run, or ''.
# - META: no fields.
# - ARCHIVE: head, `restored`, pointer, expiry of the file in ms. Returns 1 if the tombstone now has
#   this pointer, and 0 if the run has changed.
# - RESTORE: pointer, label, committed steps, records, blobs.
# - PUT: name, data.
# - SWAP: expected version, new version, TTL in seconds or 0, a list of alternating fields and
#   values. Its only key is the table, whose field '' holds the version.
#
# KEYS: the keys of each item in order, followed by the index keys. An item has all six `RunKeys`,
# except that META and a non-wide APPEND have the first three, and PUT has the documents key.
#
# Replies: a number means success (1 for APPEND, and for an ADMIT that created the run). An array
# that starts with a string means rejection. META, and ADMIT for an existing run, return {created,
# token, index, head, status, admission, outcome, expired, size}, plus the pointer of an archived
# run. A tombstone is {admission, outcome, head, token, append id}, plus the pointer and expiry of
# an archived run.
_TRANSITION = """
local KEYS, HAS_INDEX, STATUS = KEYS, ARGV[6] == '1', {'open', 'parked', 'finished'}
local RETENTION_MS, TOMBSTONE_MS, INBOX_MAX = ARGV[1], ARGV[2], tonumber(ARGV[3])
local NO_OWNER, NOTHING = '0:', {}
local items, cursor = ARGV[5], 1
local unpack_fields, byte, format, call, try =
  struct.unpack, string.byte, string.format, redis.call, redis.pcall

local function take()
  local field
  field, cursor = unpack_fields('>I4c0', items, cursor)
  return field
end

local function take_many(count)
  local list = {}
  for i = 1, count do list[i] = take() end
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
  if not ok or type(stone) ~= 'table' or (#stone ~= 5 and #stone ~= 7) then
    return nil, {'foreign', KEYS[at + 2]}
  end
  local pointer = stone[6] and tonumber(ms_from_now(0)) < tonumber(stone[7]) and stone[6] or nil
  return {admission = stone[1], outcome = stone[2], head = stone[3], token = stone[4],
    last = stone[5], pointer = pointer, ends = stone[7]}
end

local function write_tombstone(at, stone, pointer, ends)
  local ttl_ms = math.max(call('PTTL', KEYS[at + 2]), (ends or stone.ends) - ms_from_now(0), 1)
  local packed = cmsgpack.pack({stone.admission, stone.outcome, stone.head, stone.token, stone.last,
    pointer, ends})
  call('SET', KEYS[at + 2], packed, 'PX', format('%d', ttl_ms))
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

local function finish(at, outcome, head, token, append_id, has_more)
  local stone = cmsgpack.pack({call('HGET', KEYS[at], 'admission'), outcome, head, token,
    append_id})
  call('SET', KEYS[at + 2], stone, 'PX', TOMBSTONE_MS)
  for k = 0, has_more and 5 or 1 do
    if k ~= 2 then call('PEXPIRE', KEYS[at + k], RETENTION_MS) end
  end
  if HAS_INDEX then
    ended[#ended + 1] = {run_id(at), next_score(), outcome, ms_from_now(RETENTION_MS)}
    if #ended == 200 then list_ended() end
  end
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
    count, outcome, blobs, needs, taken
  wide, status, leased, token, expected, committed, position, append_id, head, new_head, count,
    cursor = unpack_fields('>BBBI4c0I4c0i4I4I4c0I4c0I4c0I4', items, cursor)
  local at, records = take_keys(wide > 0 and 6 or 3), count == 1 and {take()} or take_many(count)
  if wide > 0 then outcome, blobs, needs, taken = take(), take_list(), take_list(), take_list() end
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
    for i = 1, #taken do call('HDEL', KEYS[at + 4], taken[i]) end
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
  if status == 'finished' then finish(at, outcome, new_head, token, append_id, has_more) end
  return 1
end

local function admit()
  local at = take_keys(6)
  local admission, records, head, nonce, token, append_id =
    take(), take_list(), take(), take(), take(), take()
  local label, blobs = take(), take_list()
  if try('EXISTS', unpack(KEYS, at, at + 5)) ~= 0 then
    local present = describe(at, 0)
    if present[1] ~= 'missing' then
      if present[1] == 0 and call('HGET', KEYS[at], 'nonce') == nonce then present[1] = 1 end
      return present
    end
    local problem = foreign(KEYS[at + 1], 'none') or foreign_among(at)
    if problem then return problem end
  end
  if HAS_INDEX then
    local problem = foreign(OPEN, 'zset')
    if problem then return problem end
    call('ZADD', OPEN, next_score(), run_id(at))
  end
  local size = format('%d', put_blobs(KEYS[at + 3], blobs) + push_all(KEYS[at + 1], records))
  call('HSET', KEYS[at], 'token', token, 'last', append_id, 'status', 'open', 'head', head,
    'size', size, 'admission', admission, 'nonce', nonce, 'committed', '0', 'label', label)
  return 1
end

local function push()
  local at, e = take_keys(6), {id = take(), body = take(), nonce = take()}
  local status = redis.pcall('HGET', KEYS[at], 'status')
  if type(status) == 'table' then return failed(status.err, KEYS[at]) end
  if not status then return 0 end
  local problem = foreign_among(at)
  if problem then return problem end
  local nonce = redis.call('HGET', KEYS[at + 5], e.id)
  if nonce then return nonce == e.nonce and 1 or 0 end
  if status == 'finished' then return 0 end
  if redis.call('HLEN', KEYS[at + 4]) >= INBOX_MAX then return {'full'} end
  local position = string.format('%012d', redis.call('HLEN', KEYS[at + 5]))
  redis.call('HSET', KEYS[at + 5], e.id, e.nonce)
  redis.call('HSET', KEYS[at + 4], e.id, position .. e.body)
  return 1
end

local function delete()
  local at, pointer = take_keys(6), take()
  local m = redis.pcall('HMGET', KEYS[at], 'status', 'size')
  if m.err then return failed(m.err, KEYS[at]) end
  if not m[1] then
    local stone = read_tombstone(at)
    if not stone or not stone.pointer then return 0 end
    if stone.pointer ~= pointer then return {'archived', stone.pointer, stone.outcome} end
    call('UNLINK', KEYS[at])  -- Makes a full server accept the next write.
    write_tombstone(at, stone)
    return 0
  end
  if m[1] ~= 'finished' then return {'unfinished', m[1]} end
  local problem = foreign(KEYS[at + 1], 'list') or foreign_among(at)
  if problem then return problem end
  redis.call('UNLINK', KEYS[at + 1], KEYS[at + 3], KEYS[at + 4], KEYS[at + 5], KEYS[at])
  return tonumber(m[2])
end

-- A restored run rejects every file that was written before its restoration,
-- because such a file may be deleted.
local function archive()
  local at, head, restored, pointer, ends = take_keys(6), take(), take(), take(), take()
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
  write_tombstone(at, {admission = m[1], outcome = m[2], head = head, token = m[4], last = m[5]},
    pointer, ends)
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
    'committed', committed, 'label', label, 'restored', pointer)
  for _, k in ipairs({at, at + 1, at + 3}) do call('PEXPIREAT', KEYS[k], stone.ends) end
  write_tombstone(at, stone)
  return 1
end

local function meta() return describe(take_keys(3), 0) end

local function put()
  local at, name, data = take_keys(1), take(), take()
  local problem = foreign(KEYS[at], 'hash')
  if problem then return problem end
  redis.call('HSET', KEYS[at], name, data)
  return 1
end

local function swap()
  local at, expected, version, ttl_s, values = take_keys(1), take(), take(), take(), take_list()
  local found = try('HGET', KEYS[at], '') or ''
  if type(found) == 'table' then return failed(found.err, KEYS[at]) end
  if found ~= expected then return found == version and 1 or 0 end
  for from = 1, #values, 200 do
    call('HSET', KEYS[at], unpack(values, from, math.min(from + 199, #values)))
  end
  call('HSET', KEYS[at], '', version)
  if ttl_s == '0' then call('PERSIST', KEYS[at]) else call('EXPIRE', KEYS[at], ttl_s) end
  return 1
end

local ops, answers = {append, admit, push, delete, meta, put, swap, archive, restore}, {}
for i = 1, tonumber(ARGV[4]) do
  cursor = cursor + 1
  answers[i] = ops[byte(items, cursor - 1)]()
end
list_ended()
return answers
"""
TRANSITION = INDEX_FUNCTIONS + _TRANSITION

REVOKED = b"revoked"
"""The value of a revoked lease. A live lease has the value "1"."""

# KEYS: lease. ARGV: TTL in milliseconds. Returns 0 if the lease was revoked. DEL comes first so
# that a full server accepts the SET. That matters because only processes with a lease archive runs,
# which frees memory.
RENEW = """
if redis.call('GET', KEYS[1]) == 'revoked' then return 0 end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], '1', 'PX', ARGV[1])
return 1
"""

# KEYS: lease, queue. ARGV: run id, maximum length, milliseconds until an unused queue expires.
NOTIFY = """
if redis.call('GET', KEYS[1]) ~= '1' then return 0 end
redis.call('XADD', KEYS[2], 'MAXLEN', '~', ARGV[2], '*', 'run', ARGV[1])
redis.call('PEXPIRE', KEYS[2], ARGV[3])
return 1
"""

# KEYS: lease. A revoked lease stays revoked, so that its owner cannot acquire it again.
RELEASE = """
if redis.call('GET', KEYS[1]) ~= 'revoked' then redis.call('DEL', KEYS[1]) end
return 1
"""

# KEYS: any key with our prefix. Returns the commands that the user's ACL denies on that key. This
# is checked when the store opens, because a script that is denied a command halfway leaves a
# partial write. Servers before 7.0 do not support the check.
DENIED = """
local key, denied = KEYS[1], {}
if not redis.acl_check_cmd then return denied end
for _, words in ipairs({
  {'TYPE', key}, {'EXISTS', key}, {'GET', key}, {'SET', key, '1', 'PX', '1'}, {'PEXPIRE', key, '1'},
  {'PERSIST', key}, {'UNLINK', key}, {'DEL', key}, {'PEXPIREAT', key, '1'}, {'PTTL', key},
  {'ZCARD', key}, {'HINCRBY', key, '1', '1'}, {'HMGET', key, '1'}, {'HGET', key, '1'},
  {'HSET', key, '1', '1'}, {'HSETNX', key, '1', '1'}, {'HDEL', key, '1'}, {'HLEN', key},
  {'HGETALL', key}, {'HEXISTS', key, '1'}, {'LLEN', key}, {'LRANGE', key, '0', '1'},
  {'LINDEX', key, '0'}, {'RPUSH', key, '1'}, {'LPOS', key, '1'}, {'ZADD', key, '1', '1'},
  {'ZREM', key, '1'}, {'ZSCORE', key, '1'}, {'ZRANGE', key, '0', '1'},
  {'ZRANGEBYSCORE', key, '0', '1'}, {'XADD', key, '*', '1', '1'}, {'XREAD', 'STREAMS', key, '0'},
  {'TIME'}
}) do
  if not redis.acl_check_cmd(unpack(words)) then denied[#denied + 1] = words[1] end
end
return denied
"""

# KEYS: saved. ARGV: the entry, "<step index>:<nonce>:<json>". The nonce prevents a retry from
# saving twice.
SAVE = """
if not redis.call('LPOS', KEYS[1], ARGV[1]) then redis.call('RPUSH', KEYS[1], ARGV[1]) end
return 1
"""

# KEYS: saved. ARGV: the last step index to keep, or ''.
KEEP_SAVED = """
local kept = {}
if ARGV[1] ~= '' then
  for _, entry in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do
    if tonumber(string.match(entry, '^(-?%d+):')) <= tonumber(ARGV[1]) then
      kept[#kept + 1] = entry
    end
  end
end
redis.call('DEL', KEYS[1])
for _, entry in ipairs(kept) do redis.call('RPUSH', KEYS[1], entry) end
return #kept
"""


DOCUMENTS = "documents"
"""The hash tag of the key with the named documents."""


class RunKeys(NamedTuple):
    """The Redis keys of one run, in script order. All share the hash tag `{run_id}`."""

    meta: str
    log: str
    tombstone: str
    blobs: str
    inbox: str
    commands: str


class Keys:
    """The names of all Redis keys that AgentRaft uses under one prefix."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.open = f"{prefix}:{{runs}}:open"
        self.finished = f"{prefix}:{{runs}}:finished"
        self.parts = {part: f"{prefix}:{{runs}}:{part}" for part in ("failed", "cancelled")} | {
            "unfinished": self.open,
            "finished": self.finished,
        }
        self.index = (f"{prefix}:{{runs}}:expiry", *self.parts.values())
        self.catalog = f"{prefix}:{{runs}}:catalog"
        self.archiver = f"{prefix}:{{runs}}:archiver"
        self.documents = f"{prefix}:{{{DOCUMENTS}}}"

    def run(self, run_id: str) -> RunKeys:
        """Return all keys of a run."""
        stem = f"{self.prefix}:{{{run_id}}}:"
        return RunKeys(
            stem + "meta",
            stem + "log",
            stem + "tombstone",
            stem + "blobs",
            stem + "inbox",
            stem + "commands",
        )

    def core(self, run_id: str) -> tuple[str, str, str]:
        """Return the keys of a run's metadata, log and tombstone (its summary after deletion).

        Most appends need no other keys.
        """
        stem = f"{self.prefix}:{{{run_id}}}:"
        return stem + "meta", stem + "log", stem + "tombstone"

    def saved(self, task_id: str) -> str:
        """Return the key of a task's manually saved checkpoints."""
        return f"{self.prefix}:{{{task_id}}}:saved"

    def table(self, name: str) -> str:
        """Return the key of the hash that holds a table."""
        return f"{self.prefix}:{{{name}}}:table"

    def barrier(self, run_id: str) -> str:
        """Return a short-lived key that is written to mark a position in the replication stream."""
        return f"{self.prefix}:{{{run_id}}}:barrier"

    def lease(self, owner: str) -> str:
        """Return the key of a coordinator's lease."""
        return f"{self.prefix}:lease:{{{owner}}}"

    def queue(self, owner: str) -> str:
        """Return the key of the stream of run ids that a coordinator should check.

        The stream is in the same slot as the coordinator's lease.
        """
        return f"{self.prefix}:queue:{{{owner}}}"

    def is_ours(self, key: str) -> bool:
        """Return True if the key has the form of a key that AgentRaft uses under this prefix."""
        if key in {*self.index, self.catalog, self.archiver, self.documents}:
            return True
        head, _, rest = key.partition(":{")
        inside, _, suffix = rest.partition("}")
        if head in {f"{self.prefix}:lease", f"{self.prefix}:queue"}:
            return bool(inside) and not suffix
        return (
            head == self.prefix
            and bool(inside)
            and suffix[1:] in {*RunKeys._fields, "saved", "table", "barrier"}
        )


_REJECTIONS = {kind.value.encode(): kind for kind in AnswerKind}
_STATUS = {"open": 1, "parked": 2, "finished": 3}


def _packed(token: OwnerToken) -> bytes:
    return f"{token.epoch}:{token.owner}".encode()


@lru_cache(maxsize=4096)
def _append_header(
    wide: int, status: str, leased: bool, token: OwnerToken, claim: OwnerToken | None
) -> bytes:
    """Encode the header of an append item, which most appends of one owner share."""
    return (
        Op.APPEND
        + bytes((wide, _STATUS[status], leased))
        + frame((_packed(token), _packed(claim or token)))
    )


def append_item(entry: AppendEntry, leased: bool, keys: Keys) -> tuple[bytes, tuple[str, ...]]:
    """Encode an append for the Lua write script, and return it with the keys that it touches.

    `leased` is True if the entry claims the run from an owner whose lease is alive.
    """
    wide = (
        2
        if entry.reopens
        else 1
        if entry.blobs or entry.needs_blobs or entry.taken or entry.status == "finished"
        else 0
    )
    item = _append_header(wide, entry.status, leased, entry.token, entry.claim)
    name, head, new_head, records = entry.append_id, entry.head, entry.new_head, entry.records
    # Fast path for the common case. It produces the same bytes as the general path below.
    if len(records) == 1 and len(name) == len(head) == len(new_head) == 32:
        item += (
            _one_record(
                entry.committed, entry.index, 32, name, 32, head, 32, new_head, 1, len(records[0])
            )
            + records[0]
        )
    else:
        item += (
            _numbers(entry.committed, entry.index)
            + frame((name, head, new_head))
            + _length(len(records))
            + frame(records)
        )
    if not wide:
        return item, keys.core(entry.run_id)
    taken = [command_id.encode() for command_id in entry.taken]
    more = (
        entry.outcome.encode(),
        *frame_list(_flat(entry.blobs)),
        *frame_list(entry.needs_blobs),
        *frame_list(taken),
    )
    return item + frame(more), keys.run(entry.run_id)


def admit_item(new: NewRun, nonce: bytes) -> bytes:
    """Encode a new run for the Lua write script. `nonce` lets the script recognize a retry."""
    claim = new.claim
    token, head, append_id = (
        (NO_OWNER, new.head, b"")
        if claim is None
        else (claim.token, claim.new_head, claim.append_id)
    )
    fields = (
        new.admission,
        *frame_list(new.records),
        head,
        nonce,
        _packed(token),
        append_id,
        new.label,
        *frame_list(_flat(new.blobs)),
    )
    return Op.ADMIT + frame(fields)


def answer_of(entry: AppendEntry, reply: Any, url: str) -> Answer | StoreError:
    """Decode the script's reply to an append."""
    if reply == 1:
        return Answer(
            AnswerKind.APPENDED, entry.token, entry.index + len(entry.records), entry.new_head
        )
    if isinstance(reply, Exception):
        return as_store_error(reply)
    word = reply[0]
    if word == b"foreign":
        return Answer(AnswerKind.FOREIGN, entry.token, entry.index, entry.head)
    if word == b"error":
        return StoreError(
            f"The store at {url} rejected an append to run {entry.run_id!r}: {reply[1].decode()}",
            run_id=entry.run_id,
        )
    return Answer(_REJECTIONS[word], _token(reply[1]), reply[2], reply[3] or GENESIS)


def admission_of(run_id: str, reply: list[Any], url: str) -> Admission:
    """Decode the script's reply to the creation of a run, or raise `StoreError`."""
    meta = meta_of(run_id, reply, url)
    if meta is None:
        raise StoreError(
            f"The store at {url} did not create run {run_id!r} and does not contain it. Check the "
            "server's log.",
            run_id=run_id,
        )
    return Admission(reply[0] == 1, meta)


def meta_of(run_id: str, reply: list[Any], url: str) -> RunMeta | None:
    """Decode a run's metadata from the script's reply, or raise `StoreError`."""
    if isinstance(reply[0], bytes):
        if reply[0] == b"missing":
            return None
        raise refused(run_id, reply, url)
    _, token, index, head, status, admission, outcome, expired, size, *more = reply
    if more and (pointer := ArchivePointer.decode(more[0])):
        return RunMeta(
            _token(token),
            pointer.record_count,
            head,
            "finished",
            admission,
            outcome.decode(),
            False,
            pointer.size_bytes,
            pointer,
        )
    return RunMeta(
        _token(token),
        index,
        head,
        status.decode(),
        admission,
        outcome.decode(),
        bool(expired),
        size,
    )


def refused(run_id: str, reply: list[Any], url: str) -> StoreError:
    """Convert a rejection from the script to a `StoreError`."""
    text = reply[1].decode()
    if reply[0] == b"foreign":
        return ForeignKey(
            f"Key {text!r} holds a value of a type that AgentRaft did not write. Choose another "
            "prefix=.",
            key=text,
        )
    return StoreError(
        f"The store at {url} rejected a write to {run_id!r}: {text}. Check the permissions of the "
        "store's user."
    )


def _token(packed: bytes) -> OwnerToken:
    epoch, _, owner = packed.decode().partition(":")
    return OwnerToken(int(epoch), owner) if epoch else NO_OWNER


def _flat(blobs: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
    return [part for blob in blobs for part in blob]


def as_store_error(error: Exception) -> StoreError:
    """Wrap an error in a `StoreError` unless it already is one.

    For example, an invalid setting that stops the embedded server from starting is a store failure
    too.
    """
    return error if isinstance(error, StoreError) else StoreError(str(error))
