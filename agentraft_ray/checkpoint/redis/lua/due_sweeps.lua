-- KEYS: the schedule of sweeps. ARGV: the maximum number of names. Returns the names that are due.

local time = redis.call('TIME')
local now_ms = string.format('%d', time[1] * 1000 + time[2] / 1000)
return redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now_ms, 'LIMIT', 0, ARGV[1])
