-- KEYS: saved. ARGV: the last step index to keep, or ''.

local kept = {}
if ARGV[1] ~= '' then
  for _, entry in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do
    if tonumber(string.match(entry, '^(-?%d+):')) <= tonumber(ARGV[1]) then
      kept[#kept + 1] = entry
    end
  end
end
redis.call('DEL', KEYS[1])
for _, entry in ipairs(kept) do redis.call('RPUSH', KEYS[1], entry) end
return #kept
