//! The value of the setting `notify-keyspace-events`, in the letters of Redis.

use std::fmt;

/// The classes that `A` stands for, and then the two kinds of channels.
const LETTERS: &[u8; 12] = b"g$lshzxetdKE";
const CLASSES: usize = 10;
const ALL_CLASSES: u64 = (1 << CLASSES) - 1;

/// One bit for each of the letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(pub u64);

impl Flags {
    /// Parses letters. The error says what to write.
    pub fn parse(text: &str) -> Result<Flags, String> {
        let bits = |letter| match LETTERS.iter().position(|known| *known == letter) {
            Some(position) => Ok(1 << position),
            None if letter == b'A' => Ok(ALL_CLASSES),
            None if b"nm".contains(&letter) => {
                Err("RingKV has no events for new keys (n) and misses (m); leave these letters out"
                    .to_owned())
            }
            None => Err("Invalid event class character. Use 'Ag$lshzxeKEtd'.".to_owned()),
        };
        text.bytes().try_fold(Flags(0), |all, letter| Ok(Flags(all.0 | bits(letter)?)))
    }

    fn letters(self) -> impl Iterator<Item = u8> {
        LETTERS.iter().enumerate().filter(move |(bit, _)| self.0 >> bit & 1 == 1).map(|(_, letter)| *letter)
    }

    pub fn has(self, letter: u8) -> bool {
        self.letters().any(|own| own == letter)
    }

    /// Returns the letters of the selected classes.
    pub fn classes(self) -> Vec<u8> {
        Flags(self.0 & ALL_CLASSES).letters().collect()
    }

    /// True if there is both a class and a kind of channel.
    pub fn are_on(self) -> bool {
        self.0 & ALL_CLASSES != 0 && self.0 > ALL_CLASSES
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) = match self.0 & ALL_CLASSES {
            ALL_CLASSES => ("A", Flags(self.0 & !ALL_CLASSES)),
            _ => ("", *self),
        };
        write!(f, "{all}{}", String::from_iter(rest.letters().map(char::from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_shown_as_redis_shows_them() {
        for (given, shown, are_on) in [
            ("", "", false),
            ("KEA", "AKE", true),
            ("Egx", "gxE", true),
            ("xx$", "$x", false),
            ("EK", "KE", false),
        ] {
            let flags = Flags::parse(given).unwrap();
            assert_eq!((flags.to_string().as_str(), flags.are_on()), (shown, are_on));
        }
        assert!(Flags::parse("KEn").unwrap_err().contains("new keys"));
        assert!(Flags::parse("KEQ").unwrap_err().starts_with("Invalid event class"));
    }
}
