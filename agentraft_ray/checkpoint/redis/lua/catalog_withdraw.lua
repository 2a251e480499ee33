-- ARGV: run id, outcome, and 1 if the run returns to the index. Only the first call lists the run,
-- because it may have been reopened afterwards. A file without an entry was deleted after all its
-- rows were withdrawn.
--
-- This file is appended to index_functions.lua and catalog_functions.lua.

if redis.call('HEXISTS', CATALOG, 'f:' .. NAME)
    + redis.call('HEXISTS', CATALOG, 'p:' .. NAME) == 0 then
  return {0, false}
end
local is_new, count = withdraw(ARGV[4], ARGV[5])
if is_new and ARGV[6] == '1' then
  list_finished({{ARGV[4], next_score(), ARGV[5], EXPIRES_MS}})
end
return {count, redis.call('HGET', CATALOG, 'f:' .. NAME)}
