//! Both executors pass the same tests. A lost wake-up fails at the time limit of [`on_both`].

use std::cell::RefCell;
use std::io::Write;
use std::rc::Rc;
use std::sync::mpsc;
use std::thread;

use futures_lite::future::{pending, zip};

use super::*;
use crate::transport::{Detached, Listener};

const LIMIT: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(5);

fn on_both(work: impl AsyncFn() + Copy + Send + 'static) {
    for uses_tokio in [false, true] {
        let (done, ended) = mpsc::channel();
        thread::spawn(move || {
            // The future of `block_on` is no task, and has no place in the order of tokio's tasks.
            let task = async {
                spawn(async move {
                    zip(yield_now(), sleep(SHORT)).await;
                    work().await
                })
                .await
            };
            if uses_tokio {
                run_on_tokio(task).unwrap()
            } else {
                glommio::LocalExecutor::default().run(task)
            }
            done.send(is_tokio()).unwrap();
        });
        assert_eq!(ended.recv_timeout(LIMIT), Ok(false), "on tokio: {uses_tokio}");
    }
}

#[test]
fn task_runs_at_once_and_then_in_the_order_of_its_wake_ups() {
    on_both(async || {
        let order = Rc::new(RefCell::new(String::new()));
        let tasks = ["aA", "bB"].map(|names| {
            let order = order.clone();
            spawn(async move {
                *order.borrow_mut() += &names[..1];
                yield_now().await;
                *order.borrow_mut() += &names[1..];
            })
        });
        order.borrow_mut().push('-');
        yield_now().await;
        assert_eq!(*order.borrow(), "ab-AB");
        drop(tasks);
        assert_eq!(spawn(async { 7 }).await, 7);
    });
}

#[test]
fn dropped_task_ends_and_a_detached_one_goes_on() {
    on_both(async || {
        let held = Rc::new(());
        let hold = |length| {
            let copy = held.clone();
            spawn(async move {
                sleep(length).await;
                Rc::strong_count(&copy)
            })
        };
        drop(hold(2 * LIMIT));
        assert_eq!(hold(SHORT).detach().await, Some(2));
        hold(2 * LIMIT).detach();
        sleep(SHORT).await;
        assert_eq!(Rc::strong_count(&held), 2);
    });
}

#[test]
fn waker_of_the_first_poll_stays_valid_in_other_threads() {
    on_both(async || {
        let task = spawn(async {
            let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
            let is_set = Arc::new(OnceLock::new());
            let shared = is_set.clone();
            thread::spawn(move || {
                thread::sleep(10 * SHORT);
                shared.set(()).unwrap();
                waker.wake();
            });
            poll_fn(|_| is_set.get().copied().map_or(Poll::Pending, Poll::Ready)).await;
        });
        task.await;
    });
}

#[test]
fn time_limit_ends_only_late_work() {
    on_both(async || {
        let begun = Instant::now();
        assert_eq!(within(SHORT, pending::<()>()).await, None);
        assert!(begun.elapsed() >= SHORT);
        assert_eq!(within(2 * LIMIT, sleep(SHORT)).await, Some(()));
    });
}

#[test]
fn blocking_work_keeps_its_order() {
    on_both(async || {
        let (sender, order) = mpsc::channel();
        let work = |number, pause| {
            let sender = sender.clone();
            spawn_blocking(move || {
                thread::sleep(pause);
                sender.send(number).unwrap();
            })
        };
        zip(spawn(work(1, 10 * SHORT)), spawn(work(2, Duration::ZERO))).await;
        assert_eq!(Vec::from_iter(order.try_iter()), [1, 2]);
    });
}

#[test]
fn busy_tasks_keep_no_socket_waiting() {
    on_both(async || {
        let _busy = spawn(async {
            loop {
                yield_if_needed().await;
            }
        });
        let _waking_itself = spawn(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (accepted, connected) = zip(listener.accept(), connect(listener.local_addr(), LIMIT)).await;
        let mut socket = Detached::accepted(accepted.unwrap(), None).attach(LIMIT).unwrap();
        let mut other = std::net::TcpStream::from(connected.unwrap());
        for byte in 1..=3 {
            other.write_all(&[byte]).unwrap();
            let mut read = [0];
            poll_fn(|cx| socket.poll_read(cx, &mut read)).await.unwrap();
            assert_eq!(read, [byte]);
        }
    });
}
