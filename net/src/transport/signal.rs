//! Wakes tasks of one executor: no lock, and no allocation for a single task.

use std::cell::RefCell;
use std::task::Waker;

/// Tasks that wait for a condition, which they check again themselves. Register before returning `Pending`; a
/// wake-up only means that the task should look again.
#[derive(Debug, Default)]
pub(super) struct Signal {
    /// Usually only one task waits. It is stored inline, which avoids a cache miss.
    first: RefCell<Option<Waker>>,
    others: RefCell<Vec<Waker>>,
}

impl Signal {
    pub(super) fn register(&self, waker: &Waker) {
        let (mut first, mut others) = (self.first.borrow_mut(), self.others.borrow_mut());
        if first.is_none() {
            *first = Some(waker.clone());
        } else if !first.iter().chain(&*others).any(|known| known.will_wake(waker)) {
            others.push(waker.clone());
        }
    }

    pub(super) fn notify(&self) {
        let Some(first) = self.first.take() else { return };
        // Waking may run code that registers again, so no borrow may be held meanwhile.
        let others = self.others.take();
        first.wake();
        others.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_task_is_woken_once_per_registration() {
        let (signal, one, two) = (Signal::default(), Arc::new(Count::default()), Arc::new(Count::default()));
        let (waker, other) = (Waker::from(one.clone()), Waker::from(two.clone()));
        signal.register(&waker);
        signal.register(&waker);
        signal.register(&other);
        signal.notify();
        signal.notify();
        assert_eq!((one.0.load(Ordering::Relaxed), two.0.load(Ordering::Relaxed)), (1, 1));
        signal.register(&waker);
        signal.notify();
        assert_eq!((one.0.load(Ordering::Relaxed), two.0.load(Ordering::Relaxed)), (2, 1));
    }
}
