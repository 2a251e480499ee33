-- `_lanes.py` describes the fields of a lane.

-- The fields of `LaneState`, and the length of a row's key, with which the id of its run ends.
local STATE_FIELDS, ROW_KEY_CHARS = {'token', 'last', 'status', 'head', 'size', 'committed',
  'outcome', 'admission', 'nonce', 'label', 'retention', 'record_count'}, 24

-- Splits the result of `frame`.
local function unframe(data)
  local parts, at, count = {}, 1, 0
  while at <= #data do
    count = count + 1
    parts[count], at = struct.unpack('>I4c0', data, at)
  end
  return parts
end

-- Adds the names of all fields of a run to a list: its state, its end, and then its records.
local function add_lane_fields(fields, key, record_count)
  local count = #fields
  fields[count + 1], fields[count + 2] = key, key .. ':end'
  for position = 0, record_count - 1 do
    fields[count + 3 + position] = string.format('%s:%d', key, position)
  end
  return fields
end

-- Calls a command with any number of arguments, which `unpack` limits, and joins its replies.
local function call_in_chunks(command, key, arguments)
  local replies = {}
  for first = 1, #arguments, 1000 do
    local last = math.min(first + 999, #arguments)
    local reply = redis.call(command, key, unpack(arguments, first, last))
    for i = 1, type(reply) == 'table' and #reply or 0 do replies[first + i - 1] = reply[i] end
  end
  return replies
end

