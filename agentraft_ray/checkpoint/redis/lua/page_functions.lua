-- The index of the sealed rows of all batches with one name is a hash with these fields:
--
-- - `b<four digits>`: a record for each key that starts with these digits. It has the rest of the
--   key in ten bytes, the series and number of the row's page, and the table's value of `k<key>`.
-- - `p<series>:<number>`: the state of a page, which is its file and a revision. The revision is
--   `expired` once the logs are deleted.
-- - `series`: the highest series that has a page. The table's field `pages` has its own series.

local PAGE_ROWS, DERIVED_BYTES = 1024, 8192

local function bucket_of(key) return 'b' .. string.sub(key, 1, 4) end

local function packed_key(key)
  local high, low = tonumber(string.sub(key, 5, 14), 16), tonumber(string.sub(key, 15), 16)
  return struct.pack('>I5I5', high, low)
end

local function index_record(key, series, number, value)
  return packed_key(key) .. struct.pack('>I3I3Bc0', series, number, #value, value)
end

-- Returns the series and number of the page that has a key, and the key's value in the table.
local function find_key(index, key)
  local bucket = redis.call('HGET', index, bucket_of(key))
  local at = bucket and string.find(bucket, packed_key(key), 1, true)
  if not at then return nil end
  local series, number, value = struct.unpack('>I3I3Bc0', bucket, at + 10)
  return series, number, value
end

-- The table's field `d<key>` lists the forks and children of a row, which are sealed with it.
-- The archiver moves any runs that do not fit.
local function list_derived(batch, row, id)
  if string.sub(id, -#row) == row or redis.pcall('HEXISTS', batch, 'head') ~= 1 then return end
  local listed = redis.call('HGET', batch, 'd' .. row) or ''
  if #listed < DERIVED_BYTES then redis.call('HSET', batch, 'd' .. row, listed .. ' ' .. id) end
end

local function page_field(series, number) return 'p' .. series .. ':' .. number end

-- Returns the file and the revision of a page, or nil if it has no file.
local function page_state(index, series, number)
  local state = redis.call('HGET', index, page_field(series, number))
  return string.match(state or '', '^(%S+) (%S+)$')
end

