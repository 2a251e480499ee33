-- KEYS: the lock. ARGV: token, milliseconds (0 releases it). DEL comes first, so that a full server
-- accepts the SET.

local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
if ARGV[2] ~= '0' then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) end
return 1
