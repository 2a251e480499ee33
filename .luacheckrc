std = "lua51"
max_line_length = 100
read_globals = {
  "ARGV", "KEYS", "cmsgpack", "redis", "struct",
  "FORMAT",  -- From _scripts.py.
  -- From index_functions.lua and catalog_functions.lua, which precede other scripts.
  "CANCELLED", "CATALOG", "EXPIRES_MS", "FAILED", "FINISHED", "NAME", "OPEN", "list_finished",
  "ms_from_now", "next_score", "now", "unlist", "unlist_expired", "withdraw",
}
files["**/*_functions.lua"] = {unused = false}
