//! Tests with real descriptors. A lost wake-up fails at the time limit of [`run`].

use std::io::{Read, Write};
use std::sync::mpsc;
use std::thread;

use futures_lite::future::{yield_now, zip};
use glommio::timer::sleep;
use glommio::{Latency, LocalExecutorBuilder, Shares};

use super::*;
use crate::transport::{Detached, Listener, Socket};

const LIMIT: Duration = Duration::from_secs(60);
/// A preemption period that never ends during a test.
const ENDLESS: Duration = Duration::from_secs(600);

fn run<W: Future<Output = ()> + 'static>(preempt: Duration, work: impl FnOnce() -> W + Send + 'static) {
    let (done, ended) = mpsc::channel();
    let work = async move || {
        let queue =
            glommio::executor().create_task_queue(Shares::default(), Latency::Matters(preempt), "test");
        glommio::spawn_local_into(work(), queue).unwrap().await;
        done.send(()).unwrap();
    };
    LocalExecutorBuilder::default().preempt_timer(preempt).spawn(work).unwrap();
    ended.recv_timeout(LIMIT).expect("the work ends");
}

fn listener() -> Listener {
    Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap()
}

async fn pair() -> (Socket, std::net::TcpStream) {
    let listener = listener();
    let other = std::net::TcpStream::connect(listener.local_addr()).unwrap();
    other.set_nodelay(true).unwrap();
    (Detached::accepted(listener.accept().await.unwrap(), None).attach(LIMIT).unwrap(), other)
}

async fn read(socket: &mut Socket) -> Vec<u8> {
    let mut room = [0; 8];
    let count = poll_fn(|cx| socket.poll_read(cx, &mut room)).await.unwrap();
    room[..count].to_vec()
}

/// Waits until another thread wakes the task, which it does once the executor sleeps.
async fn woken_from_elsewhere() {
    let mut thread = None;
    poll_fn(|cx| {
        if thread.is_some() {
            return Poll::Ready(());
        }
        let waker = cx.waker().clone();
        let status = std::fs::canonicalize("/proc/thread-self/status").unwrap();
        thread = Some(thread::spawn(move || {
            while !std::fs::read_to_string(&status).unwrap().contains("(sleeping)") {
                thread::yield_now();
            }
            waker.wake();
        }));
        Poll::Pending
    })
    .await;
}

/// Starts to wait directly. Returns the number of waits; `check` runs before each.
fn count_waits(preempt: Duration, spin: Duration, check: impl Fn() + 'static) -> Rc<Cell<u32>> {
    let waits = Rc::new(Cell::new(0));
    let counted = Rc::clone(&waits);
    let is_allowed = move || {
        check();
        counted.update(|count| count + 1);
        true
    };
    glommio::spawn_local(wait_directly(preempt, spin, is_allowed)).detach();
    waits
}

#[test]
fn one_event_brings_all_data_and_the_end() {
    run(ENDLESS, async || {
        let (mut socket, mut other) = pair().await;
        other.write_all(b"0123456789").unwrap();
        assert_eq!([read(&mut socket).await, read(&mut socket).await].concat(), b"0123456789");
        other.write_all(b"last").unwrap();
        drop(other);
        assert_eq!(read(&mut socket).await, b"last");
        assert_eq!(read(&mut socket).await, b"");
    });
}

#[test]
fn data_after_an_urgent_byte_arrive() {
    run(ENDLESS, async || {
        let (mut socket, mut other) = pair().await;
        // SAFETY: the kernel reads only these bytes.
        assert_eq!(unsafe { libc::send(other.as_raw_fd(), b"a!".as_ptr().cast(), 2, libc::MSG_OOB) }, 2);
        other.write_all(b"b").unwrap();
        assert_eq!([read(&mut socket).await, read(&mut socket).await].concat(), b"ab");
    });
}

#[test]
fn a_writer_continues_when_there_is_room() {
    run(ENDLESS, async || {
        let (mut socket, mut other) = pair().await;
        let (data, mut sent) = (vec![0; 1 << 20], 0);
        while let Poll::Ready(count) = socket.poll_write(&mut Context::from_waker(Waker::noop()), &data) {
            sent += count.unwrap();
        }
        let reader = thread::spawn(move || other.read_to_end(&mut Vec::new()).unwrap());
        for _ in 0..20 {
            sent += poll_fn(|cx| socket.poll_write(cx, &data)).await.unwrap();
        }
        drop(socket);
        assert_eq!(reader.join().unwrap(), sent);
    });
}

#[test]
fn several_tasks_accept_from_one_listener() {
    run(ENDLESS, async || {
        let listener = Rc::new(listener());
        let accept =
            |listener: Rc<Listener>| glommio::spawn_local(async move { listener.accept().await.is_ok() });
        let both = zip(accept(listener.clone()), accept(listener.clone()));
        let _clients = [(); 2].map(|()| std::net::TcpStream::connect(listener.local_addr()).unwrap());
        assert_eq!(both.await, (true, true));
    });
}

#[test]
fn the_poller_sleeps_without_events_and_ends_with_its_last_socket() {
    run(ENDLESS, async || {
        let (socket, mut other) = pair().await;
        other.write_all(b"unread").unwrap();
        sleep(Duration::from_millis(100)).await;
        assert!(glommio::executor().executor_stats().tasks_executed() < 20);
        drop(socket);
        assert_eq!(CURRENT.with_borrow(|(_, poller)| poller.strong_count()), 0);
    });
}

#[test]
fn a_direct_wait_begins_only_when_no_task_can_run() {
    let preempt = Duration::from_millis(50);
    run(preempt, async move || {
        let is_running = Rc::new(Cell::new(false));
        let seen = Rc::clone(&is_running);
        let waits = count_waits(preempt, Duration::ZERO, move || assert!(!seen.get()));
        let (mut socket, mut other) = pair().await;
        for steps in 0..8 {
            for source in 0..4 {
                match source {
                    0 => drop((other.write(b"x").unwrap(), read(&mut socket).await)),
                    1 => woken_from_elsewhere().await,
                    2 => Notifier::run(woken_from_elsewhere()).await,
                    _ => sleep(Duration::from_millis(1)).await,
                }
                is_running.set(true);
                for _ in 0..steps {
                    yield_now().await;
                }
                is_running.set(false);
            }
        }
        assert!(waits.get() > 0);
    });
}

#[test]
fn direct_waits_let_timers_fire_and_end_with_the_load() {
    let preempt = Duration::from_millis(50);
    run(preempt, async move || {
        let waits = count_waits(preempt, Duration::ZERO, || ());
        let (mut socket, mut other) = pair().await;
        let load = glommio::spawn_local(async move {
            loop {
                other.write_all(b"x").unwrap();
                read(&mut socket).await;
            }
        });
        while waits.get() < 100 {
            sleep(preempt).await;
        }
        load.cancel().await;
        sleep(2 * preempt).await;
        let before = waits.get();
        sleep(10 * preempt).await;
        assert!(waits.get() <= before + 2);
    });
}

#[test]
fn a_spinning_executor_polls_without_events_and_serves_timers_and_sockets() {
    let preempt = Duration::from_millis(50);
    run(preempt, async move || {
        let waits = count_waits(preempt, ENDLESS, || ());
        let (mut socket, mut other) = pair().await;
        for _ in 0..2 {
            // An executor that blocks would take longer than the limit of `run` for these waits.
            let goal = waits.get() + 10_000;
            let echo = zip(read(&mut socket), async { other.write_all(b"x").unwrap() });
            assert_eq!(echo.await.0, b"x");
            while waits.get() < goal {
                sleep(preempt).await;
            }
        }
    });
}

#[test]
fn a_spinning_executor_sleeps_in_the_end() {
    let preempt = Duration::from_millis(50);
    run(preempt, async move || {
        let waits = count_waits(preempt, 2 * preempt, || ());
        let (mut socket, mut other) = pair().await;
        zip(read(&mut socket), async { other.write_all(b"x").unwrap() }).await;
        while waits.get() == 0 {
            sleep(preempt).await;
        }
        woken_from_elsewhere().await;
    });
}
