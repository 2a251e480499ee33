-- KEYS: hashes. ARGV: fields. Returns the values of each hash; a key of another type has none.

local found = {}
for i, key in ipairs(KEYS) do
  found[i] = redis.pcall('HMGET', key, unpack(ARGV))
  if found[i].err then
    if not string.find(found[i].err, 'WRONGTYPE', 1, true) then return found[i] end
    found[i] = {}
  end
end
return found
