-- KEYS: the catalog, an index of sealed rows, and then the tombstone of each run.
-- ARGV: the series, number and file of a page, and an encoded list of the ids of runs in that file.
--
-- Returns the runs that were released or erased, or all runs if the page has changed.
--
-- This file is appended to page_functions.lua.

local CATALOG, INDEX, FILE, runs = KEYS[1], KEYS[2], ARGV[3], cmsgpack.unpack(ARGV[4])
local file, revision = page_state(INDEX, ARGV[1], ARGV[2])
if file ~= FILE or revision == 'expired' then return runs end

-- An erasure writes the tombstone before it withdraws the run from the file. Most pages have
-- neither, so each kind is first tested for all runs, if they fit Lua's stack.
local has_tombstones = #runs > PAGE_ROWS or #runs > 0 and redis.call('EXISTS', unpack(KEYS, 3)) > 0
local has_withdrawn = redis.call('HEXISTS', CATALOG, 'n:' .. FILE) == 1
local moved = {}
for i, run in ipairs(runs) do
  if has_tombstones and redis.call('EXISTS', KEYS[i + 2]) == 1
      or has_withdrawn and redis.call('HEXISTS', CATALOG, 'w:' .. FILE .. ':' .. run) == 1 then
    moved[#moved + 1] = run
  end
end
return moved
