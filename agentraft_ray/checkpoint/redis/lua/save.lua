-- KEYS: saved. ARGV: the entry, "<step index>:<nonce>:<json>". The nonce prevents a retry from
-- saving twice.

if not redis.call('LPOS', KEYS[1], ARGV[1]) then redis.call('RPUSH', KEYS[1], ARGV[1]) end
return 1
