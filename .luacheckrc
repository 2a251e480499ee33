std = "lua51"
max_line_length = 100
read_globals = {
  "ARGV", "KEYS", "cmsgpack", "redis", "struct",
  "FORMAT",  -- From _scripts.py.
  -- From the files *_functions.lua, which precede other scripts.
  "PAGE_ROWS", "bucket_of", "find_key", "index_record", "list_derived", "page_field", "page_state",
  "CANCELLED", "CATALOG", "EXPIRES_MS", "FAILED", "FINISHED", "NAME", "OPEN", "list_finished",
  "ms_from_now", "next_score", "now", "unlist", "unlist_expired", "withdraw",
  "ROW_KEY_CHARS", "STATE_FIELDS", "add_lane_fields", "call_in_chunks", "unframe",
}
files["**/*_functions.lua"] = {unused = false}
