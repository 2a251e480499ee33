-- KEYS: the catalog, then the index.
-- ARGV: the new version, the name of a file, its expiry time in milliseconds, and then the
-- arguments of the specific script.
--
-- This file is appended to index_functions.lua.

local CATALOG, NAME, EXPIRES_MS = KEYS[1], ARGV[2], ARGV[3]
redis.call('HDEL', CATALOG, 'version')
redis.call('HSET', CATALOG, 'version', ARGV[1])
local ttl_ms = EXPIRES_MS - ms_from_now(0)
if redis.call('PTTL', CATALOG) < math.max(ttl_ms, 0) then
  redis.call('PEXPIRE', CATALOG, string.format('%d', math.max(ttl_ms, 1000)))
end

local function withdraw(run, outcome)
  local is_new = redis.call('HSETNX', CATALOG, 'w:' .. NAME .. ':' .. run, outcome) == 1
  return is_new, redis.call('HINCRBY', CATALOG, 'n:' .. NAME, is_new and 1 or 0)
end
