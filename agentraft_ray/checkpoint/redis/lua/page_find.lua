-- KEYS: the catalog, an index of sealed rows, and then the metadata and tombstone of each run.
-- ARGV: the id and the row's key of each run.
--
-- Returns 1 for a run that is on the server, and 0 if its row was never sealed. Otherwise, returns
-- the series, number, file and revision of the row's page, and 1 if the run has left that file.
--
-- This file is appended to page_functions.lua.

local CATALOG, INDEX, found = KEYS[1], KEYS[2], {}
for i = 1, #ARGV / 2 do
  local series, number = find_key(INDEX, ARGV[2 * i])
  if not series then
    found[i] = 0
  elseif redis.call('EXISTS', KEYS[2 * i + 1], KEYS[2 * i + 2]) > 0 then
    found[i] = 1
  else
    local file, revision = page_state(INDEX, series, number)
    local has_left = file and redis.call('HEXISTS', CATALOG, 'w:' .. file .. ':' .. ARGV[2 * i - 1])
    found[i] = file and {series, number, file, revision, has_left} or 0
  end
end
return found
