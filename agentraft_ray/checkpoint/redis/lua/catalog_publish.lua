-- ARGV: the entry; then for each row its run id, and '' if its tombstone points to the file, else
-- '-' and its outcome. A file that is no longer pending was published by another archiver, and may
-- have been deleted since.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

if redis.call('HDEL', CATALOG, 'p:' .. NAME) == 0
    or redis.call('HSETNX', CATALOG, 'f:' .. NAME, ARGV[4]) == 0 then
  return
end
local moved = {}
for i = 5, #ARGV, 2 do
  if ARGV[i + 1] ~= '' then
    withdraw(ARGV[i], string.sub(ARGV[i + 1], 2))
  elseif redis.call('HEXISTS', CATALOG, 'w:' .. NAME .. ':' .. ARGV[i]) == 0 then
    moved[#moved + 1] = ARGV[i]
  end
end
for from = 1, #moved, 1000 do unlist(unpack(moved, from, math.min(from + 999, #moved))) end
