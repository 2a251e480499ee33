-- ARGV: the entry. If it has changed, the file was written after all.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

if redis.call('HGET', CATALOG, 'p:' .. NAME) == ARGV[4] then
  redis.call('HDEL', CATALOG, 'p:' .. NAME)
end
