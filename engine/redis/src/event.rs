//! The events of keyspace notifications, with the names and classes that Redis gives them.

macro_rules! events {
    ($($class:literal: $($variant:ident $name:literal),+;)+) => {
        /// What a command has done to a key. Log entries contain the [codes](Event::code), so add new events at the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        #[non_exhaustive]
        pub enum Event { $($($variant,)+)+ }

        const ALL: &[(Event, &str, u8)] = &[$($((Event::$variant, $name, $class),)+)+];
    };
}

events! {
    b'$': Set "set";
    b'g': Del "del", Expire "expire";
    b'x': Expired "expired";
}

impl Event {
    /// Returns a number that is not 0.
    pub fn code(self) -> u8 {
        self as u8 + 1
    }

    /// Returns the event with this code.
    pub fn of_code(code: u8) -> Option<Event> {
        ALL.get(usize::from(code.checked_sub(1)?)).map(|(event, ..)| *event)
    }

    /// Returns the name in notifications.
    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }

    /// Returns the letter of `notify-keyspace-events` that selects the event.
    pub fn class(self) -> u8 {
        ALL[self as usize].2
    }
}
