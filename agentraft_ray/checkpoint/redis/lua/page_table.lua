-- KEYS: a batch's table, and its index of sealed rows. ARGV: an operation, and its arguments.
--
-- This file is appended to page_functions.lua.

local TABLE, INDEX, call = KEYS[1], KEYS[2], redis.call
local series = tonumber(call('HGET', TABLE, 'pages'))
local operations = {}

function operations.enable()
  if series or call('EXISTS', TABLE) == 0 then return end
  call('HDEL', TABLE, 'pages')  -- A full server accepts a script that starts with a removal.
  call('HSET', TABLE, 'pages', (call('HGET', INDEX, 'series') or 0) + 1)
end

local files = {}  -- The files of the pages that were read.
local places = {}  -- The index in `files` of each such page, or false.

local function sealed_value(field)
  local position = string.match(field, '^r(%d+)$')
  if position then
    local number = math.floor(position / PAGE_ROWS)
    if places[number] == nil then
      local file = page_state(INDEX, series, number)
      files[#files + 1] = file
      places[number] = file and #files or false
    end
    return places[number]
  end
  local key = string.match(field, '^k(%x+)$')
  if key and #key == 24 then
    local found, _, value = find_key(INDEX, key)
    return found == series and value
  end
end

-- Arguments: an encoded list of fields, because the client packs separate arguments slowly.
-- Returns their values, and a list of files. A sealed entry has the index of its file as its value.
function operations.read()
  local fields, values = cmsgpack.unpack(ARGV[2]), {}
  for first = 1, #fields, PAGE_ROWS do  -- `unpack` is limited by the size of Lua's stack.
    local last = math.min(first + PAGE_ROWS - 1, #fields)
    for i, value in ipairs(call('HMGET', TABLE, unpack(fields, first, last))) do
      local at = first + i - 1
      values[at] = value or series and sealed_value(fields[at]) or false
    end
  end
  return {values, files}
end

-- Arguments: a page's number. Returns the fields of `OpenRows`.
function operations.open_rows()
  if not series then return false end
  local entries, fields, first = {}, {}, ARGV[2] * PAGE_ROWS
  for i = 1, PAGE_ROWS do fields[i] = string.format('r%d', first + i - 1) end
  for i, entry in ipairs(call('HMGET', TABLE, unpack(fields))) do
    if entry then entries[#entries + 1] = {first + i - 1, entry} end
  end
  local state = call('HGET', INDEX, page_field(series, ARGV[2]))
  return {series, state or '', call('HGET', TABLE, 'retention') or '', entries}
end

-- Arguments: the position, file and value of each entry. A new revision revokes any seal that is
-- in progress, which would otherwise copy an entry that is about to be erased.
function operations.restore()
  for i = 2, series and #ARGV or 0, 3 do
    local number = math.floor(ARGV[i] / PAGE_ROWS)
    local file, revision = page_state(INDEX, series, number)
    if file == ARGV[i + 1] and call('HSETNX', TABLE, 'r' .. ARGV[i], ARGV[i + 2]) == 1 then
      call('HSET', INDEX, page_field(series, number), file .. ' ' .. revision + 1)
    end
  end
end

-- Arguments: keys. Returns 1 for each row whose runs a seal is expected to move.
function operations.awaiting()
  local found = {}
  for i = 2, #ARGV do
    local values = series and call('HMGET', TABLE, 'k' .. ARGV[i], 'd' .. ARGV[i]) or {}
    found[i - 1] = (values[1] or values[2]) and 1 or 0
  end
  return found
end

return operations[ARGV[1]]()
