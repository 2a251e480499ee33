-- KEYS: lease. ARGV: TTL in milliseconds. Returns 0 if the lease was revoked. DEL comes first so
-- that a full server accepts the SET. That matters because only processes with a lease archive
-- runs, which frees memory.

if redis.call('GET', KEYS[1]) == 'revoked' then return 0 end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], '1', 'PX', ARGV[1])
return 1
