//! Tests of replies, isolation, libraries of functions and limits.

mod limits;

use bytes::BytesMut;
use redis::memory::Memory;

use super::*;

/// A host that aborts the script at DEL, and permits everything else.
struct Server {
    memory: Memory,
    log: Vec<(u8, Vec<u8>)>,
}

impl Host for Server {
    fn call(&mut self, args: &[Bytes]) -> Result<Value, Abort> {
        if self.permits(args) { Ok(self.memory.run(0, args)) } else { Err(Abort) }
    }

    fn permits(&mut self, args: &[Bytes]) -> bool {
        args[0] != "del"
    }

    fn log(&mut self, level: u8, message: &[u8]) {
        self.log.push((level, message.to_vec()));
    }
}

struct Client {
    interpreter: Interpreter,
    server: Server,
    read_only: bool,
    version: Version,
    kill: AtomicBool,
}

impl Client {
    fn new(limits: Limits) -> Client {
        Client {
            interpreter: Interpreter::new(limits),
            server: Server { memory: Memory::new(), log: Vec::new() },
            read_only: false,
            version: Version::Resp2,
            kill: AtomicBool::new(false),
        }
    }

    fn run(&mut self, source: &str, function: Option<&str>) -> Result<Value, Stop> {
        let (keys, args) = (&[Bytes::from("key")], &[Bytes::from("arg")]);
        let call = Call { keys, args, read_only: self.read_only, version: self.version, kill: &self.kill };
        let (sha, source) = (Sha::of(source.as_bytes()), source.as_bytes());
        match function {
            Some(function) => {
                self.interpreter.fcall(sha, source, function.as_bytes(), &call, &mut self.server)
            }
            None => self.interpreter.eval(sha, source, &call, &mut self.server),
        }
    }

    /// Returns the encoded reply on one line.
    fn reply(&mut self, source: &str, function: Option<&str>) -> String {
        let mut out = BytesMut::new();
        resp::encode(&self.run(source, function).unwrap(), self.version, &mut out);
        out.escape_ascii().to_string().replace("\\r\\n", " ").trim_end().to_owned()
    }

    fn eval(&mut self, source: &str) -> String {
        self.reply(source, None)
    }
}

fn on_script_thread(test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

#[test]
fn replies_equal_those_of_redis() {
    on_script_thread(|| {
        let mut client = Client::new(Limits::default());
        let lines: Vec<&str> = include_str!("tests/replies.txt").lines().skip(1).collect();
        let mut differences = String::new();
        for case in lines.chunks(2) {
            let reply = client.eval(case[0]);
            if reply != case[1] {
                differences += &format!("{}\n  redis: {}\n  here:  {reply}\n", case[0], case[1]);
            }
        }
        assert!(differences.is_empty(), "{differences}");
    });
}

#[test]
fn resp3_types_pass_in_both_directions() {
    let mut client = Client::new(Limits::default());
    client.version = Version::Resp3;
    client.eval("redis.call('hset', 'h', 'f', 'v') redis.call('zadd', 'z', 1.5, 'm')");
    let calls = "return {redis.call('hgetall', 'h'), redis.call('zrange', 'z', 0, -1, 'withscores'), false}";
    assert_eq!(client.eval(&format!("redis.setresp(3) {calls}")), "*3 %1 $1 f $1 v *1 *2 $1 m ,1.5 #f");
    assert_eq!(client.eval(calls), "*3 *2 $1 f $1 v *2 $1 m $3 1.5 _");
}

#[test]
fn scripts_cannot_change_shared_tables() {
    let mut client = Client::new(Limits::default());
    let script = "
        local seen, count = {}, 0
        local function visit(value)
            if type(value) ~= 'table' or seen[value] or value == KEYS or value == ARGV then return end
            seen[value], count = true, count + 1
            assert(not pcall(rawset, value, 'x', 1))
            visit(getmetatable(value))
            for _, inner in pairs(value) do visit(inner) end
        end
        visit(_G) visit(getmetatable(''))
        KEYS[1] = 'changed'
        return count";
    assert_eq!(client.eval(script), ":13");
    assert_eq!(client.eval("return {KEYS[1], ARGV[1]}"), "*2 $3 key $3 arg");
    for name in ["getfenv", "setfenv", "newproxy", "debug", "print", "require", "internal", "buffer"] {
        assert!(client.eval(&format!("return {name}")).contains("nonexistent global variable"), "{name}");
    }
    client.eval("math.randomseed(1)");
    assert_ne!(
        client.eval("return math.random(2^30)"),
        client.eval("math.randomseed(1) return math.random(2^30)")
    );
}

#[test]
fn read_only_scripts_cannot_write() {
    let mut client = Client::new(Limits::default());
    let refused = "-ERR Write commands are not allowed from read-only scripts.";
    assert_eq!(client.eval("#!lua flags=no-writes\nreturn redis.pcall('set', 'k', 1)"), refused);
    client.read_only = true;
    assert_eq!(client.eval("return redis.pcall('publish', 'k', 1)"), refused);
    assert_eq!(client.eval("return redis.call('get', 'k')"), "$-1");
    assert!(client.eval("#!lua\nreturn 1").contains("with write flag"));
}

#[test]
fn headers_are_checked() {
    assert_eq!(script_flags(b"return 1"), Ok(None));
    assert_eq!(script_flags(b"#!lua flags=\n"), Ok(Some(Flags::empty())));
    assert_eq!(
        script_flags(b"#!lua flags=no-writes,allow-oom\n"),
        Ok(Some(Flags::NO_WRITES | Flags::ALLOW_OOM))
    );
    assert_eq!(script_flags(b"#!lua flags=x\n").unwrap_err(), "ERR Unexpected flag in script shebang: x");
    assert_eq!(script_flags(b"#!lua").unwrap_err(), "ERR Invalid script shebang");
    assert_eq!(library_name(b"#!LUA name=\"a_1\"\n").unwrap(), "a_1");
    assert_eq!(library_name(b"#! name=a\n").unwrap_err(), "ERR Engine '' not found");
    assert_eq!(library_name(b"#!lua\n").unwrap_err(), "ERR Library name was not given");
}

#[test]
fn library_registers_its_functions() {
    let mut client = Client::new(Limits::default());
    let source = "#!lua name=lib
        local step, api = 1, redis
        redis.register_function('count', function(keys, args)
            local calls = step
            redis.log(redis.LOG_NOTICE, 'call', calls)
            return {calls, keys[1], args[1]}
        end)
        redis.register_function{function_name='late', description='text', flags={'no-writes'},
            callback=function() api.register_function('x', function() end) end}";
    let library = client.interpreter.load_library(source.as_bytes()).unwrap();
    let late =
        Function { name: "late".to_owned(), description: Some("text".into()), flags: Flags::NO_WRITES };
    assert_eq!((library.name.as_str(), &library.functions[1..]), ("lib", &[late][..]));
    for name in ["count", "COUNT"] {
        assert_eq!(client.reply(source, Some(name)), "*3 :1 $3 key $3 arg");
    }
    assert_eq!(client.server.log[1], (2, b"call 1".to_vec()));
    assert!(client.reply(source, Some("late")).ends_with("LOAD command script: late, on @user_function:9."));
    assert_eq!(client.reply(source, Some("other")), "-ERR Function not found");
}

#[test]
fn functions_cannot_change_their_library() {
    let mut client = Client::new(Limits::default());
    let mut call = |body: &str| {
        let source = format!(
            "#!lua name=lib
            local lazy local calls, unset, nan, t = 0, nil, 0/0, {{1, a = 'x', inner = {{}}, api = redis}}
            t.t = t
            local function count() calls = calls + 1 return calls end
            function t.method() unset = true end
            redis.register_function('f', function() {body} end)"
        );
        client.run(&source, Some("f"))
    };
    for body in [
        "calls = calls + 1 return calls",
        "return count()",
        "t.method()",
        "count() error('late')",
        "pcall(coroutine.wrap(count))",
        "count = nil",
        "lazy = (lazy or 0) + 1",
        "local n = 0 lazy = lazy or function() n = n + 1 end",
        "t.a = 'y'",
        "t.a, t.b = nil, 'x'",
        "table.remove(t)",
        "table.insert(t.inner, 1)",
        "rawset(t, 'inner', {})",
        "setmetatable(t.inner, {})",
    ] {
        assert_eq!(call(body), Err(Stop::State), "{body}");
    }
    for body in [
        "return nan ~= nan and t.t[1]",
        "lazy = lazy or cjson return lazy.decode('1')",
        "lazy = lazy or string return lazy.len('a')",
        "local own = calls local function add() own = own + 1 end add() return own",
        "local result = count() calls = 0 return result",
        "for i = 1, 99 do t[-i] = i end for i = 1, 99 do t[-i] = nil end return 1",
    ] {
        assert_eq!(call(body), Ok(Value::Integer(1)), "{body}");
    }
}

#[test]
fn additions_of_luau_are_accepted() {
    let script = "local n = 0 for i = 1, 3 do if i == 2 then continue end n += 0b1 end
        local t = {x = if n == 2 then 1 else 0, y = tostring(n), z = tostring(`{n}'`)} return {t.x, t.y, t.z}";
    assert_eq!(Client::new(Limits::default()).eval(script), "*3 :1 $1 2 $2 2\\'");
}

#[test]
fn bad_libraries_are_refused() {
    let mut interpreter = Interpreter::new(Limits { time: Duration::from_millis(200), ..Limits::default() });
    for (body, error) in [
        ("return 1", "No functions registered"),
        ("return +", "Error compiling function: user_function:2:"),
        ("redis.call('ping')", "nonexistent global variable 'call'"),
        ("math.random()", "nonexistent global variable 'math'"),
        ("a = 1", "Attempt to modify a readonly table"),
        ("redis.register_function('a b', function() end)", "can only contain letters"),
        ("redis.register_function{function_name='f', flags={'x'}}", "unknown flag given"),
        ("for i = 1, 2 do redis.register_function('f', function() end) end", "already exists in the library"),
        ("while true do end", "FUNCTION LOAD timeout"),
    ] {
        let found = interpreter.load_library(format!("#!lua name=lib\n{body}").as_bytes()).unwrap_err();
        assert!(found.contains(error), "{body}: {found}");
    }
}

#[test]
fn scripts_have_the_names_of_current_servers() {
    let mut client = Client::new(Limits::default());
    assert_eq!(
        client.eval("return {server.call('ping'), type(os.clock()), type(os.time)}"),
        "*3 +PONG $6 number $3 nil"
    );
    let waits =
        "return {server.call('blpop', 'k', 0), server.call('xread', 'block', 0, 'streams', 's', '$')}";
    assert_eq!(client.eval(waits), "*2 $-1 $-1");
    let library =
        "#!lua name=l\nserver.register_function('f', function(...) return server.call('echo', arg.n) end)";
    assert_eq!(client.reply(library, Some("f")), "$1 2");
}
