-- Marks the logs of a page as deleted, or with keys removes the page from the index.
--
-- KEYS: the catalog, the index of sealed rows, and the run index.
-- ARGV: the file's new entry, the page's series and number, and any keys of its rows.
--
-- This file is appended to index_functions.lua, catalog_functions.lua and page_functions.lua.

local INDEX, entry, series, number, call = KEYS[2], ARGV[4], ARGV[5], ARGV[6], redis.call

if page_state(INDEX, series, number) ~= NAME then return end
call('HSET', CATALOG, 'f:' .. NAME, entry)
if #ARGV == 6 then
  call('HSET', INDEX, page_field(series, number), NAME .. ' expired')
  return
end
for i = 7, #ARGV do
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
