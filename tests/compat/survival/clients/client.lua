-- An application that uses the JSON gateway. ../application.py describes its input and output.
-- Like APISIX, it holds revisions in Lua numbers, which lua-cjson encodes with 14 digits.
local base64 = require("basexx").to_base64
local cjson = require("cjson")
local cqueues = require("cqueues")
local http = require("http.request")
local socket = require("cqueues.socket")

local token

local function post(path, body)
  local request = http.new_from_uri("http://127.0.0.1:2379/v3/" .. path)
  request.proxy = false
  request.headers:upsert(":method", "POST")
  if token then request.headers:upsert("authorization", token) end
  request:set_body(cjson.encode(body))
  local headers, stream = assert(request:go(10))
  if headers:get(":status") ~= "200" then error(stream:get_body_as_string(10)) end
  return stream
end

local function call(path, body)
  local stream = post(path, body)
  local text, problem = stream:get_body_as_string(10)
  stream:shutdown()
  return cjson.decode((assert(text, problem)))
end

local function log_in()
  token = token or call("auth/authenticate", { name = "app", password = "secret" }).token
end

-- Repeats an action with a pause in seconds, and logs in again after an error.
local function every(pause, action)
  while true do
    local succeeded, problem = pcall(function() log_in() action() end)
    if not succeeded then
      io.stderr:write(tostring(problem), "\n")
      token = nil
    end
    cqueues.sleep(pause)
  end
end

local function watch(key)
  local revision = tonumber(arg[1])
  every(0.5, function()
    local request = { key = base64(key), start_revision = revision }
    local stream = post("watch", { create_request = request })
    local responses = 0
    -- The busy watch is reopened regularly, so that it sends many different revisions.
    while key == "quiet" or responses < 5 do
      local line = assert(stream:get_body_until("\n", true, false))
      local result = assert(cjson.decode(line).result, line)
      if result.compact_revision then
        print(key, "failed revision " .. cjson.encode(revision) .. " is compacted")
      end
      assert(not result.canceled, line)
      for _, event in ipairs(result.events or {}) do
        print(key, event.kv.version)
        revision = tonumber(event.kv.mod_revision) + 1
      end
      responses = responses + 1
    end
    stream:shutdown()
  end)
end

local function write()
  print("login", call("kv/put", { key = base64("login") }).header.revision)
end

local function hold_lease(ttl)
  local id
  every(3, function()
    if id then return call("lease/keepalive", { ID = id }) end
    id = call("lease/grant", { TTL = ttl }).ID
    print("lease", id)
  end)
end

io.stdout:setvbuf("line")
local tasks = cqueues.new()
tasks:wrap(watch, "quiet"):wrap(watch, "busy"):wrap(every, 3, write)
tasks:wrap(function()
  for ttl in socket.fdopen(0):lines() do tasks:wrap(hold_lease, ttl) end
  os.exit()
end)
assert(tasks:loop())
