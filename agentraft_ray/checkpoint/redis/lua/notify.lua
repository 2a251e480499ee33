-- KEYS: lease, queue. ARGV: run id, maximum length, milliseconds until an unused queue expires.

if redis.call('GET', KEYS[1]) ~= '1' then return 0 end
redis.call('XADD', KEYS[2], 'MAXLEN', '~', ARGV[2], '*', 'run', ARGV[1])
redis.call('PEXPIRE', KEYS[2], ARGV[3])
return 1
