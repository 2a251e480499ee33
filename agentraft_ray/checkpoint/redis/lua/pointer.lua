-- KEYS: tombstone. Returns the tombstone's archive pointer, if it has one that has not expired.

local packed = redis.pcall('GET', KEYS[1])
local ok, stone = pcall(cmsgpack.unpack, type(packed) == 'string' and packed)
return ok and type(stone) == 'table' and #stone >= 7
  and redis.call('TIME')[1] * 1000 < tonumber(stone[7]) and stone[6]
