//! Scripts that reach a limit. After each, the interpreter must still work.

use super::*;

fn assert_stopped(limits: Limits, stop: Stop, scripts: &[&str]) {
    let mut client = Client::new(limits);
    for script in scripts {
        for source in [script.to_string(), format!("while true do pcall(function() {script} end) end")] {
            assert_eq!(client.run(&source, None), Err(stop), "{source}");
            assert_eq!(client.eval("return 1"), ":1");
        }
    }
    assert!(client.interpreter.memory_bytes() < 10 << 20);
}

#[test]
fn time_limit_cannot_be_escaped() {
    let scripts = [
        "while true do end",
        "local function f() while true do end end xpcall(f, f)",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "return ('a'):rep(100):find(('a*'):rep(20) .. 'b')",
        "while true do loadstring('return 1') end",
        "table.insert({}, -2^31, 1)",
        "local a, t = ('x'):rep(4e6), {} local b = a .. 'y' for i = 1, 1e5, 2 do t[i], t[i + 1] = a, b end table.sort(t)",
    ];
    assert_stopped(Limits { time: Duration::from_millis(100), ..Limits::default() }, Stop::Time, &scripts);
}

#[test]
fn memory_limit_cannot_be_escaped() {
    let wide = "local s, t = ('x'):rep(1e5), {} for i = 1, 1000 do t[i] = s end";
    let scripts = [
        "return ('x'):rep(1e9)",
        "local t = {} for i = 1, 1e9 do t[i] = {} end",
        "coroutine.resume(coroutine.create(function() local s = 'x' while true do s = s .. s end end))",
        "cjson.decode('[' .. ('{},'):rep(1e6) .. '1]')",
        "cmsgpack.unpack(('\\144'):rep(5e5))",
        &format!("{wide} table.concat(t)"),
        &format!("{wide} cjson.encode(t)"),
        &format!("{wide} cmsgpack.pack(t)"),
        &format!("{wide} struct.pack(('s'):rep(1000), unpack(t))"),
        &format!("{wide} redis.pcall('mget', unpack(t))"),
    ];
    let limits = Limits { memory_bytes: 4 << 20, time: Duration::from_secs(60), ..Limits::default() };
    assert_stopped(limits, Stop::Memory, &scripts);
    let mut client = Client::new(limits);
    assert_eq!(client.run(&format!("{wide} return t"), None), Err(Stop::Memory));
    assert_eq!(client.run("local t = {} t[1], t[2] = t, t return t", None), Err(Stop::Memory));
    // The new key shrinks the array of a table. The limit decides which allocation is refused.
    let shrinking = "local src, head = {}, false for i = 1, 128 do src[i] = i end while true do \
                     local t = {unpack(src)} for i = 65, 128 do t[i] = nil end t.prev = head head = t end";
    for step in 0..16 {
        let memory_bytes = (1 << 20) + step * 37_000;
        assert_stopped(Limits { memory_bytes, ..limits }, Stop::Memory, &[shrinking]);
    }
}

#[test]
fn garbage_is_collected_before_the_memory_limit() {
    let limits = Limits { memory_bytes: 8 << 20, time: Duration::from_secs(60), ..Limits::default() };
    let small = "local t = {} for i = 1, 20000 do t[i] = {i} end";
    let grow = "local s, row = '', ('x'):rep(5000) for i = 1, 200 do s = s .. row end return #s";
    for script in [
        format!("{small} {grow}"),
        format!("{small} return coroutine.wrap(function() {grow} end)()"),
        format!(
            "{small} local s = ('x'):rep(1e6) for i = 1, 50 do s = s:reverse():gsub('^.', i % 10) end return #s"
        ),
        format!(
            "{small} redis.call('set', 'k', ('x'):rep(1e6)) for i = 1, 50 do redis.call('getrange', 'k', i, -1) end return 1e6"
        ),
        // Most of the memory is in use, and then all of it is garbage.
        "local t = {} for i = 1, 6 do t[i] = ('x'):rep(1e6 + i) end t = nil return #('y'):rep(5e6) / 5"
            .to_owned(),
    ] {
        assert_eq!(Client::new(limits).run(&script, None), Ok(Value::Integer(1_000_000)), "{script}");
    }
}

#[test]
fn host_and_kill_flag_end_a_script() {
    assert_stopped(Limits::default(), Stop::Aborted, &["redis.pcall('del', 'k')"]);
    let mut client = Client::new(Limits::default());
    client.kill = AtomicBool::new(true);
    assert_eq!(client.run("while true do end", None), Err(Stop::Killed));
}

#[test]
fn deep_recursion_is_an_error() {
    on_script_thread(|| {
        let mut client = Client::new(Limits { time: Duration::from_secs(60), ..Limits::default() });
        for (script, error) in [
            ("local function f() return 1 + f() end f()", "stack overflow"),
            ("local function f() ('a'):gsub('a', f) end f()", "stack overflow"),
            ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
            ("return ('a'):rep(1e4):match(('a?'):rep(1e4))", "too complex"),
            ("return ('a'):rep(1e6):match('[' .. ('b'):rep(1e6) .. 'a]*')", "too long"),
            ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))", "too many nested"),
            ("cjson.encode_max_depth(1e9) local t = {} t[1] = t cjson.encode(t)", "excessive nesting"),
            ("cmsgpack.unpack(('\\145'):rep(1e6))", "too many nested"),
            ("return unpack({}, -2^31, 2^31 - 1)", "too many results"),
            ("local t = {} t[1] = t return t", "reached lua stack limit"),
            ("return select(2, loadstring('return ' .. ('('):rep(8000)))", "recursion depth"),
            ("return select(2, loadstring((' '):rep(2e6)))", "longer than"),
        ] {
            let reply = client.eval(script);
            assert!(reply.contains(error), "{script}: {reply}");
        }
        for link in [".a", "+a", "()"] {
            let chains = format!("{})", link.repeat(450)).repeat(400);
            assert!(client.eval(&format!("local a return {}a{chains}", "(".repeat(400))).starts_with("-ERR"));
        }
    });
}

#[test]
fn plain_search_takes_linear_time() {
    let script = "return ('a'):rep(8e6):find(('a'):rep(4e6) .. 'b', 1, true) or 0";
    assert_eq!(Client::new(Limits::default()).eval(script), ":0");
}

#[test]
fn conversion_of_numeric_strings_is_bounded() {
    let mut client = Client::new(Limits::default());
    let wide = "local s, t = ('0'):rep(1e6), {} for i = 1, 300 do t[i] = s end";
    for call in ["math.max(", "math.min(", "string.char(", "('%d'):rep(300):format("] {
        let reply = client.eval(&format!("{wide} return {call}unpack(t))"));
        assert!(reply.contains("arguments are too long"), "{call}: {reply}");
    }
}

#[test]
fn cache_is_bounded() {
    let mut client = Client::new(Limits { cache_bytes: 1 << 20, ..Limits::default() });
    let padding = "x".repeat(8000);
    for number in (0..2000).chain(0..10) {
        assert_eq!(client.eval(&format!("return {number}, '{number}{padding}'")), format!(":{number}"));
    }
    assert!(client.interpreter.memory_bytes() < 10 << 20);
}

#[test]
fn cache_counts_loaded_functions() {
    on_script_thread(|| {
        let mut client = Client::new(Limits { cache_bytes: 4 << 20, ..Limits::default() });
        let functions = "f=function()end ".repeat(480);
        for number in 0..400 {
            assert_eq!(client.eval(&format!("local f {functions}return {number}")), format!(":{number}"));
        }
        assert_eq!(client.eval("return collectgarbage()"), ":0");
        assert!(client.interpreter.memory_bytes() < 12 << 20);
    });
}

#[test]
fn compiler_obeys_the_memory_limit() {
    on_script_thread(|| {
        let mut client = Client::new(Limits { memory_bytes: 4 << 20, ..Limits::default() });
        for link in ["+1", " or 1", " and 1"] {
            let chains = format!("{})", link.repeat(100)).repeat(100);
            let source = format!("return {}1{chains}", "(".repeat(100));
            assert!(client.eval(&source).contains("too many operators"), "{link}");
        }
        assert_eq!(client.run("loadstring('return 1' .. ('+1'):rep(1e4))", None), Err(Stop::Memory));
        assert_eq!(client.eval(&format!("return 1 --{}", "x".repeat(500_000))), ":1");
    });
}
