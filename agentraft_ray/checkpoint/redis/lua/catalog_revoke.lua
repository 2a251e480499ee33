-- ARGV: the revoked entry. Returns 0 if the file is no longer pending, and may be in use.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

if redis.call('HEXISTS', CATALOG, 'p:' .. NAME) == 0 then return 0 end
redis.call('HSET', CATALOG, 'p:' .. NAME, ARGV[4])
return 1
