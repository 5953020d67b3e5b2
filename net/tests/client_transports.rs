//! The tokio client and the blocking client over real sockets of 127.0.0.1, against the server that the tests
//! of the glommio client use.

#[path = "scripted/operations.rs"]
mod operations;
#[allow(dead_code)] // each test file uses its own part
#[path = "scripted/server.rs"]
mod server;

use bytes::Bytes;
use net::protocol::{AdminAccepted, Expected, Mutation, MutationOutcome, Refusal, WriteConsistency};
use net::{ClientConfig, ClientError, ConnectError, Swap, Value, blocking, tokio as on_tokio};
use operations::{administration, concurrent_requests, every_operation};
use server::{OnThread, Server, described};
use std::net::TcpListener;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

const TEST_TIME_MAX: Duration = Duration::from_secs(60);

/// Runs a test on several threads, and ends it if it hangs.
fn run(test: impl Future<Output = ()>) {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TEST_TIME_MAX, test).await.expect("the test hangs") });
}

async fn on_tokio(server: &OnThread) -> on_tokio::Client {
    on_tokio::Client::connect(ClientConfig::new(server.server.endpoints())).await.unwrap()
}

fn blocking(server: &OnThread) -> blocking::Client {
    blocking::Client::connect(ClientConfig::new(server.server.endpoints())).unwrap()
}

/// Returns an address on which nothing listens.
fn unreachable() -> Vec<String> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    vec![listener.local_addr().unwrap().to_string()]
}

#[test]
fn handles_may_go_to_any_thread() {
    fn check<T: Send + Sync + Clone + 'static>() {}
    fn check_future<T: Send>(_: &T) {}
    check::<on_tokio::Client>();
    check::<blocking::Client>();
    run(async {
        let server = Server::start_on_thread();
        let client = on_tokio(&server).await;
        let (put, get) = (client.put("a", "b"), client.get("a"));
        check_future(&put);
        check_future(&get);
        assert_eq!(put.await, Ok(1));
        assert_eq!(get.await.unwrap().unwrap().data, "b");
    });
}

#[test]
fn every_operation_on_tokio() {
    run(async {
        let running = Server::start_on_thread();
        let (client, server) = (on_tokio(&running).await, &running.server);
        every_operation!(client, server, [.await]);
        administration!(client, [.await]);
        assert_eq!(server.connections(), 1, "one connection serves them all");
    });
}

#[test]
fn every_operation_without_a_runtime() {
    let running = Server::start_on_thread();
    let (client, server) = (blocking(&running), &running.server);
    every_operation!(client, server, []);
    administration!(client, []);
    assert_eq!(server.connections(), 1, "one connection serves them all");
}

#[test]
fn tasks_share_one_connection_and_their_sends() {
    run(async {
        let running = Server::start_on_thread();
        let (client, server) = (on_tokio(&running).await, &running.server);
        concurrent_requests!(client, server, tokio::spawn, [.unwrap()]);
    });
}

/// Makes the server look busy, and then silent.
async fn check_linger(
    server: &Server,
    put: impl AsyncFn() -> Result<u64, ClientError>,
    sleep: impl AsyncFn(Duration),
) {
    for millis in [[0; 20], [50; 20]].concat() {
        server.delay_replies(millis);
        put().await.unwrap();
    }
    server.be_silent(true);
    let (before, mut begun, mut puts) = (server.requests(), Instant::now(), Vec::new());
    // Replaces the oldest of 16 writes until that depth counts as steady.
    for count in 1..=16 + 32 {
        puts.truncate(15);
        begun = Instant::now();
        puts.insert(0, Box::pin(put()));
        assert_eq!(futures_lite::future::poll_once(&mut puts[0]).await, None);
        while count >= 47 && server.requests() < before + count {
            assert!(begun.elapsed() < TEST_TIME_MAX, "a write was never sent");
            sleep(Duration::from_millis(1)).await;
        }
    }
    assert!(begun.elapsed() >= Duration::from_millis(50), "the last write did not wait");
    assert_eq!(server.connections(), 1, "the last write left only with a retry");
}

#[test]
fn a_lingering_write_leaves_without_an_answer() {
    run(async {
        let running = Server::start_on_thread();
        let client = on_tokio(&running).await;
        check_linger(&running.server, async || client.put("a", "b").await, tokio::time::sleep).await;
    });
    glommio::LocalExecutor::default().run(async {
        let running = Server::start_on_thread();
        let client = net::Client::connect(ClientConfig::new(running.server.endpoints())).await.unwrap();
        check_linger(&running.server, async || client.put("a", "b").await, glommio::timer::sleep).await;
    });
}

#[test]
fn values_beyond_one_system_call_arrive_whole() {
    run(async {
        let running = Server::start_on_thread();
        let client = on_tokio(&running).await;
        // More pieces than writev(2) takes, and more bytes than a socket does.
        let value = |at: u32| at.to_le_bytes().repeat(1024);
        let tasks: Vec<_> = (0..1500)
            .map(|at| {
                let client = client.clone();
                tokio::spawn(async move { client.put(format!("key-{at}"), value(at)).await })
            })
            .collect();
        for (task, at) in tasks.into_iter().zip(0..) {
            task.await.unwrap().unwrap();
            assert_eq!(client.get(format!("key-{at}")).await.unwrap().unwrap().data, value(at));
        }
        assert_eq!(running.server.connections(), 1, "a damaged frame ends the connection");
    });
}

#[test]
fn a_request_is_not_submitted_before_its_future_is_polled() {
    run(async {
        let running = Server::start_on_thread();
        let client = on_tokio(&running).await;
        let later = client.put("a", "second");
        assert_eq!(client.put("a", "first").await, Ok(1));
        assert_eq!(later.await, Ok(2));
    });
}

#[test]
fn threads_share_one_connection() {
    let running = Server::start_on_thread();
    let client = blocking(&running);
    std::thread::scope(|scope| {
        for at in 0..8 {
            let client = &client;
            scope.spawn(move || {
                for round in 0..50 {
                    let key = format!("key-{at}-{round}");
                    client.put(key.clone(), key.clone()).unwrap();
                    assert_eq!(client.get(key.clone()).unwrap().unwrap().data, key);
                }
            });
        }
    });
    assert_eq!((running.server.writes(), running.server.connections()), (8 * 50, 1));
}

#[test]
fn a_write_whose_reply_is_lost_is_executed_once() {
    run(async {
        let running = Server::start_on_thread();
        let client = on_tokio(&running).await;
        running.server.lose_replies(1);
        assert_eq!(client.put("a", "one").await, Ok(1));
        assert_eq!((running.server.writes(), running.server.connections()), (1, 2));
    });
    let running = Server::start_on_thread();
    let client = blocking(&running);
    running.server.lose_replies(1);
    assert_eq!(client.put("a", "one"), Ok(1));
    assert_eq!((running.server.writes(), running.server.connections()), (1, 2));
}

#[test]
fn dropped_futures_give_their_place_back() {
    run(async {
        let running = Server::start_on_thread();
        let endpoints = running.server.endpoints();
        // There is room for only one such request at a time: if a cancelled one were not forgotten, the next
        // would be refused.
        let config = ClientConfig { queued_bytes_max: 1_500_000, ..ClientConfig::new(endpoints) };
        let client = on_tokio::Client::connect(config).await.unwrap();
        running.server.be_silent(true);
        for _ in 0..20 {
            let mut put = pin!(client.put("a", vec![0; 1_000_000]));
            let given_up = futures_lite::future::poll_once(put.as_mut()).await;
            assert!(given_up.is_none(), "{given_up:?}");
            let full = client.put("b", vec![0; 1_000_000]).await;
            assert!(matches!(full, Err(ClientError::Overloaded { .. })), "{full:?}");
        }
        running.server.be_silent(false);
        assert_eq!(client.get("c").await, Ok(None));
    });
}

#[test]
fn an_unreachable_server_is_an_error_in_time() {
    let config =
        || ClientConfig { request_timeout: Duration::from_millis(300), ..ClientConfig::new(unreachable()) };
    run(async move {
        let error = on_tokio::Client::connect(config()).await.unwrap_err();
        assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
    });
    let error = blocking::Client::connect(config()).unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
    let none = blocking::Client::connect(ClientConfig::new(Vec::new())).unwrap_err();
    assert_eq!(none, ConnectError::NoEndpoints);
}

#[test]
fn a_pause_of_the_client_is_no_silence_of_the_server() {
    let running = Server::start_on_thread();
    let silence_timeout = Duration::from_secs(1);
    let config = ClientConfig { silence_timeout, ..ClientConfig::new(running.server.endpoints()) };
    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = on_tokio::Client::connect(config).await.unwrap();
        client.put("a", "1").await.unwrap();
        let before = running.server.connections();
        let mut put = pin!(client.put("a", "2"));
        assert_eq!(futures_lite::future::poll_once(&mut put).await, None);
        // The request has not left yet, and no task of the client can run.
        std::thread::sleep(silence_timeout);
        put.await.unwrap();
        assert_eq!(running.server.connections(), before);
    });
}

#[test]
fn a_silent_server_is_an_error_until_it_answers() {
    let running = Server::start_on_thread();
    let config = ClientConfig {
        request_timeout: Duration::from_millis(600),
        silence_timeout: Duration::from_millis(100),
        ..ClientConfig::new(running.server.endpoints())
    };
    let client = blocking::Client::connect(config).unwrap();
    // From now on the client knows a position of the log. No server executes a first write without one, so
    // its outcome would not be in doubt.
    client.put("a", "0").unwrap();
    running.server.be_silent(true);
    let error = client.put("a", "1").unwrap_err();
    assert!(matches!(error, ClientError::Indeterminate { .. }), "{error}");
    let error = client.get("a").unwrap_err();
    assert!(matches!(error, ClientError::TimedOut { .. }), "{error}");
    running.server.be_silent(false);
    assert_eq!(client.put("b", "2").map(drop), Ok(()));
}

#[test]
fn calls_end_with_an_error_when_the_runtime_ends() {
    let running = Server::start_on_thread();
    let runtime: Runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let client = runtime.block_on(on_tokio(&running));
    running.server.be_silent(true);
    let waiting = {
        let client = client.clone();
        std::thread::spawn(move || futures_lite::future::block_on(client.get("a")))
    };
    let before = client.clone();
    // Wait until the request is on its way.
    while running.server.largest_batch() == 0 {
        std::thread::yield_now();
    }
    runtime.shutdown_background();
    assert_eq!(waiting.join().unwrap(), Err(ClientError::Closed));
    assert_eq!(futures_lite::future::block_on(before.get("a")), Err(ClientError::Closed));
}
