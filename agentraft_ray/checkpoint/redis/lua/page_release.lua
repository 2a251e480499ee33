-- Turns a sealed run into an archived run, whose own tombstone points to the page's file. The
-- run can then be restored or deleted. Returns 0 if the page has changed.
--
-- KEYS: the catalog, the index of sealed rows, the schedule of sweeps, the run's metadata and
-- tombstone, the batch's table, and the run index. ARGV: see the names below.
--
-- This file is appended to index_functions.lua, catalog_functions.lua and page_functions.lua.

local INDEX, SWEEPS, META, TOMBSTONE, TABLE = unpack(KEYS, 2, 6)
local series, number, run, admission, outcome, head, token, last, pointer, retention, finished_us =
  unpack(ARGV, 4, 14)
local row = ARGV[15]

local file, revision = page_state(INDEX, series, number)
if file ~= NAME or revision == 'expired' or redis.call('EXISTS', META, TOMBSTONE) > 0
    or not withdraw(run, outcome) then
  return 0
end
local life = {retention, math.floor(finished_us / 1000)}
local stone = {admission, outcome, head, token, last, pointer, EXPIRES_MS, life}
redis.call('SET', TOMBSTONE, cmsgpack.pack(stone), 'PXAT', EXPIRES_MS)
redis.call('ZADD', SWEEPS, ms_from_now(0), run)
list_finished({{run, finished_us, outcome, EXPIRES_MS}})
list_derived(TABLE, row, run)
return 1
