-- KEYS: finished. ARGV: ranks. Returns the run id and the score at each rank.

local found = {}
for i, rank in ipairs(ARGV) do
  found[i] = redis.call('ZRANGE', KEYS[1], rank, rank, 'WITHSCORES')
end
return found
