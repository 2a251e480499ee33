-- Marks the logs of a page as deleted, or with keys removes the page from the index.
-- Returns 0, and changes nothing, if the page has changed or its batch exists.
--
-- KEYS: the catalog, the batch's table, its index of sealed rows, and the run index.
-- ARGV: the file's new entry, the page's series and number, the number of runs that have left the
-- file, and any keys of its rows.
--
-- This file is appended to index_functions.lua, catalog_functions.lua and page_functions.lua.

local TABLE, INDEX, call = KEYS[2], KEYS[3], redis.call
local entry, series, number, withdrawn = unpack(ARGV, 4, 7)

if page_state(INDEX, series, number) ~= NAME or call('HGET', TABLE, 'pages') == series
    or (call('HGET', CATALOG, 'n:' .. NAME) or '0') ~= withdrawn then
  return 0
end
call('HSET', CATALOG, 'f:' .. NAME, entry)
if #ARGV == 7 then
  call('HSET', INDEX, page_field(series, number), NAME .. ' expired')
  return 1
end
for i = 8, #ARGV do
  local key = ARGV[i]
  local _, _, value = find_key(INDEX, key)
  if value then
    local bucket = call('HGET', INDEX, bucket_of(key))
    local from, to = string.find(bucket, index_record(key, series, number, value), 1, true)
    local rest = from and string.sub(bucket, 1, from - 1) .. string.sub(bucket, to + 1) or bucket
    if rest == '' then
      call('HDEL', INDEX, bucket_of(key))
    else
      call('HSET', INDEX, bucket_of(key), rest)
    end
  end
end
call('HDEL', INDEX, page_field(series, number))
if call('HLEN', INDEX) == 1 then call('DEL', INDEX) end
return 1
