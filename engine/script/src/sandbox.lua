-- Builds the globals of scripts from Luau's libraries and the native functions. Scripts see only what is
-- listed here, and every table that they can reach is read-only.

local freeze, clone, sort, protected = table.freeze, table.clone, table.sort, pcall

-- This file is translated like a script, so it needs this function too.
function __all(...) return ... end

local function pick(from, names)
    local picked = {}
    for name in names:gmatch("%S+") do
        picked[name] = assert(from[name], name)
    end
    return picked
end

local strict = freeze({
    __index = function(_, name)
        if type(name) ~= "string" and type(name) ~= "number" then
            error("Second argument to luaProtectedTableError must be a string or number", 2)
        end
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end,
})

local function seal(globals)
    for _, value in pairs(globals) do
        if type(value) == "table" and value ~= globals and not table.isfrozen(value) then
            freeze(value)
        end
    end
    return freeze(setmetatable(globals, strict))
end

local base = pick(_G, [[assert collectgarbage error gcinfo getmetatable ipairs next pairs rawequal rawget rawset
    select setmetatable tonumber tostring type unpack bit cjson cmsgpack struct]])
base._VERSION = "Lua 5.1"
base.coroutine = pick(coroutine, "create resume running status wrap yield")
base.math = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max
    min modf pi pow rad random randomseed sin sinh sqrt tan tanh]])
base.math.mod = math.fmod
base.os = pick(os, "clock")
base.string = pick(string, "byte char find format gmatch gsub len lower match rep reverse sub upper")
base.string.gfind = string.gmatch
base.table = pick(table, "concat getn insert maxn remove")
getmetatable("").__index = base.string
freeze(getmetatable(""))

-- dialect.rs inserts the calls of these two.
function base.__arg(...) return { n = select("#", ...), ... } end
base.__all = __all

local function expect_function(value, name)
    if type(value) ~= "function" then
        error("bad argument #2 to '" .. name .. "' (function expected, got " .. type(value) .. ")", 3)
    end
end

-- Limits are checked only in Lua code, so every loop that calls a function must pass through some.
function base.table.sort(list, less)
    if less ~= nil then expect_function(less, "sort") end
    sort(list, less and function(a, b) return less(a, b) end or function(a, b) return a < b end)
end

-- Unlike ipairs, it goes on after a nil.
local function elements(list)
    local length = rawlen(list)
    return function(_, index)
        if index < length then return index + 1, rawget(list, index + 1) end
    end, nil, 0
end

local function visitor(iterate, name)
    return function(list, visit)
        if type(list) ~= "table" then
            error("bad argument #1 to '" .. name .. "' (table expected, got " .. type(list) .. ")", 2)
        end
        expect_function(visit, name)
        for key, value in iterate(list) do
            local result = visit(key, value)
            if result ~= nil then return result end
        end
    end
end
base.table.foreach, base.table.foreachi = visitor(pairs, "foreach"), visitor(elements, "foreachi")

local is_builtin = {}
for _, library in ipairs({ base, base.coroutine, base.math, base.string, base.table }) do
    for name in pairs(library) do is_builtin[name] = true end
end

local function bad_argument(kind, number, name, reason)
    if not is_builtin[name] then return nil end
    if kind == "missing" then reason = reason:gsub("^%a+ expected$", "%0, got no value") end
    return "bad argument #" .. number .. " to '" .. name .. "' (" .. reason .. ")"
end

-- Returns a function that names the operand that is to blame: the first, unless it can be converted.
local function operands(verb)
    return function(first, second)
        if first == "number" or (first == "string" and second ~= "number") then first = second end
        return "attempt to " .. verb .. " a " .. first .. " value"
    end
end

-- Luau's errors, and those of Lua 5.1 for a value that is not in a variable.
local wordings = {
    { "^(invalid) argument #(%d+) to '(%w+)' %((.*)%)$", bad_argument },
    { "^(missing) argument #(%d+) to '(%w+)' %((.*)%)$", bad_argument },
    { "^attempt to compare (%a+) <=? %1$", "attempt to compare two %1 values" },
    { "^attempt to compare (%a+) <=? (%a+)$", "attempt to compare %1 with %2" },
    { "^attempt to concatenate (%a+) with (%a+)$", operands("concatenate") },
    { "^attempt to perform arithmetic %(%a+%) on (%a+) and (%a+)$", operands("perform arithmetic on") },
    { "^attempt to perform arithmetic %(%a+%) on (%a+)$", "attempt to perform arithmetic on a %1 value" },
    { "^attempt to index (%a+) with .*", "attempt to index a %1 value" },
    { "^attempt to iterate over (a %a+ value)$", "attempt to call %1" },
    { "^attempt to call missing method ('.*') of %a+$", "attempt to call method %1 (a nil value)" },
    { "^attempt to modify a readonly table$", "Attempt to modify a readonly table" },
    { "^invalid 'for' (.*) %(number expected, got %a+%)$", "'for' %1 must be a number" },
}

local function reword(failure)
    if type(failure) ~= "string" or #failure > 400 then return failure end
    local position, text = failure:match("^(.-:%d+: )(.*)")
    position, text = position or "", text or failure
    if not (text:find("^attempt to ") or text:find("^invalid ") or text:find("^missing ")) then return failure end
    for _, wording in ipairs(wordings) do
        local reworded, count = text:gsub(wording[1], wording[2])
        if count > 0 then return position .. reworded end
    end
    return failure
end

local function resumed(ok, ...)
    if ok then return true, ... end
    return false, reword((...))
end

function base.coroutine.resume(...)
    return resumed(coroutine.resume(...))
end

-- As in Redis, pcall returns the text of an error reply.
local function unwrap(ok, ...)
    if ok then return true, ... end
    local failure = ...
    if type(failure) == "table" then
        local text = rawget(failure, "err")
        if type(text) == "string" or type(text) == "number" then return false, text end
    end
    return false, reword(failure)
end

function base.pcall(...)
    return unwrap(protected(...))
end

-- Lua 5.1 passes no arguments.
function base.xpcall(call, handler)
    return xpcall(call, function(failure) return handler(reword(failure)) end)
end

cjson.null, cjson._NAME, cjson._VERSION = internal.null(), "cjson", "2.1.0"
function cjson.new() return cjson end
cmsgpack._NAME, cmsgpack._VERSION = "cmsgpack", "lua-cmsgpack 0.4.0"

redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.0.15", 0x07000f

local function globals_with(api)
    local globals = clone(base)
    globals._G, globals.redis, globals.server = globals, api, api
    function globals.loadstring(source, name)
        return internal.load(source, name or source, globals)
    end
    function globals.load(read, name)
        local pieces = {}
        for piece in function() return read() end do
            if piece == "" then break end
            pieces[#pieces + 1] = piece
        end
        return internal.load(table.concat(pieces), name or "=(load)", globals)
    end
    return seal(globals)
end

local for_scripts = clone(redis)
function for_scripts.replicate_commands() return true end
function for_scripts.breakpoint() return false end
function for_scripts.debug() end

-- Luau's own message for calling nil does not name the field.
local for_functions = clone(redis)
function for_functions.register_function()
    error("attempt to call field 'register_function' (a nil value)", 2)
end

local for_loading = pick(redis, "log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM")
for_loading.register_function = internal.register_function

-- A library's globals are an empty table. Its metatable leads to those of the current phase.
local phase = {}

-- The order is that of the constants in sandbox.rs.
return function(failure) return internal.locate(reword(failure)) end,
    globals_with(for_scripts), freeze(setmetatable({}, phase)), phase,
    seal({ redis = seal(for_loading), server = for_loading, __arg = base.__arg, __all = base.__all }),
    globals_with(for_functions)
