-- ARGV: the entry.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

if redis.call('HEXISTS', CATALOG, 'f:' .. NAME) == 0 then
  redis.call('HSET', CATALOG, 'p:' .. NAME, ARGV[4])
end
