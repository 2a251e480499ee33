-- KEYS: the metadata, log and blobs of each run. ARGV: the index of the last record to read, and
-- the fields of the metadata. Returns the fields, time to live, blobs and first records of each run.

local found = {}
for i = 1, #KEYS, 3 do
  found[#found + 1] = {
    redis.call('HMGET', KEYS[i], unpack(ARGV, 2)),
    redis.call('PTTL', KEYS[i]),
    redis.call('HGETALL', KEYS[i + 2]),
    redis.call('LRANGE', KEYS[i + 1], 0, ARGV[1]),
  }
end
return found
