-- KEYS: lease. A revoked lease stays revoked, so that its owner cannot acquire it again.

if redis.call('GET', KEYS[1]) ~= 'revoked' then redis.call('DEL', KEYS[1]) end
return 1
