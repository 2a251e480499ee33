-- ARGV: fields.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

redis.call('HDEL', CATALOG, unpack(ARGV, 4))
if redis.call('HLEN', CATALOG) == 1 then redis.call('DEL', CATALOG) end
