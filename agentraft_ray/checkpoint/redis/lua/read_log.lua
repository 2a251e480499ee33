-- KEYS: a lane, and the log of a row's first run. ARGV: the row's key, and the range of an LRANGE.

local records, key, last = {}, ARGV[1], tonumber(ARGV[3])
if redis.pcall('HEXISTS', KEYS[1], key) ~= 1 then
  return redis.call('LRANGE', KEYS[2], ARGV[2], ARGV[3])
end
for position = tonumber(ARGV[2]), last < 0 and math.huge or last do
  local record = redis.call('HGET', KEYS[1], key .. ':' .. position)
  if not record then break end
  records[#records + 1] = record
end
return records
