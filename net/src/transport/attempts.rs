//! Connecting to a host name that has several addresses, such as an IPv6 and an IPv4 address, of which not all
//! may answer.

use futures_lite::future::poll_fn;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

/// Time after which the next address is tried although the previous one has not failed (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to the addresses in their order, each as soon as the previous one has failed or has had its head
/// start. Returns the first connection, or the last error. `addresses` must not be empty.
pub(super) async fn first_connected<T, E, C, S>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> C,
    sleep: impl Fn(Duration) -> S,
) -> Result<T, E>
where
    C: Future<Output = Result<T, E>>,
    S: Future,
{
    let mut left = addresses.into_iter();
    let mut attempts: Vec<Pin<Box<C>>> = Vec::new();
    let mut head_start: Option<Pin<Box<S>>> = None;
    poll_fn(|context| {
        let mut failure = None;
        loop {
            let mut at = 0;
            while at < attempts.len() {
                match attempts[at].as_mut().poll(context) {
                    Poll::Ready(Ok(connection)) => return Poll::Ready(Ok(connection)),
                    Poll::Ready(Err(error)) => {
                        drop(attempts.remove(at));
                        (failure, head_start) = (Some(error), None);
                    }
                    Poll::Pending => at += 1,
                }
            }
            if head_start.as_mut().is_some_and(|sleep| sleep.as_mut().poll(context).is_pending()) {
                return Poll::Pending;
            }
            head_start = None;
            match (left.next(), failure.take()) {
                (Some(address), _) => {
                    attempts.push(Box::pin(connect(address)));
                    head_start = Some(Box::pin(sleep(HEAD_START)));
                }
                (None, Some(failure)) if attempts.is_empty() => return Poll::Ready(Err(failure)),
                (None, _) => return Poll::Pending,
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{self, pending, ready};
    use std::cell::RefCell;

    fn addresses(count: u16) -> Vec<SocketAddr> {
        (1..=count).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
    }

    #[test]
    fn the_next_address_is_tried_when_one_fails_or_does_not_answer() {
        let tried = RefCell::new(Vec::new());
        let connect = |address: SocketAddr| {
            tried.borrow_mut().push(address.port());
            async move {
                match address.port() {
                    1 => Err("refused"),
                    2 => pending().await,
                    port => Ok(port),
                }
            }
        };
        // The head start is over at once.
        let found = future::block_on(first_connected(addresses(4), connect, |_| ready(())));
        assert_eq!((found, tried.take()), (Ok(3), vec![1, 2, 3]));
    }

    #[test]
    fn an_address_that_answers_is_the_only_one_tried() {
        let tried = RefCell::new(0);
        let connect = |_| {
            *tried.borrow_mut() += 1;
            ready(Ok::<_, ()>(()))
        };
        let found = future::block_on(first_connected(addresses(3), connect, |_| pending::<()>()));
        assert_eq!((found, tried.take()), (Ok(()), 1));
    }

    #[test]
    fn the_last_error_is_returned() {
        let connect = |address: SocketAddr| ready(Err::<(), _>(address.port()));
        let found = future::block_on(first_connected(addresses(3), connect, |_| pending::<()>()));
        assert_eq!(found, Err(3));
    }
}
