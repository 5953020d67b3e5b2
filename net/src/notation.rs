//! Addresses, sizes, times and variables as people write them in options, variables and files.
//!
//! Internal: all programs and clients of RingKV use this module, so that they accept the same forms. Errors say what to
//! write instead.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};
use std::time::Duration;

/// The usual port of the binary protocol.
pub const PORT: u16 = 7051;
/// The address that programs use if none is given: the first node of `ringkv demo`, and the node of `ringkv serve --data`.
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7051";

const TIME_UNITS: [(&str, Duration); 7] = [
    ("us", Duration::from_micros(1)),
    ("ms", Duration::from_millis(1)),
    ("s", Duration::from_secs(1)),
    ("m", Duration::from_secs(60)),
    ("min", Duration::from_secs(60)),
    ("h", Duration::from_secs(60 * 60)),
    ("d", Duration::from_secs(24 * 60 * 60)),
];

/// Parses the address of a client port, and returns it as `HOST:PORT`. The default port is [`PORT`].
pub fn endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
        // The resolver would take a port without a host for an IPv4 address.
        None => (text, text.parse::<u64>().is_err().then_some(PORT)),
    };
    // The resolver also takes an IPv6 address without brackets.
    let is_ipv6 = format!("{host}:1").parse::<SocketAddrV6>().is_ok()
        || host.split('%').next().is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    match port.filter(|_| is_ipv6 || is_name(host)) {
        Some(port) => Ok(format!("{host}:{port}")),
        None => Err(refusal(text, "an address", "HOST or HOST:PORT, such as 10.0.0.1:7051 or [::1]:7051")),
    }
}

/// Returns the entries of lists that are separated by commas, the valid ones as [`endpoint`] returns them.
pub fn endpoint_list(lists: &[String]) -> Vec<String> {
    let entries = lists.iter().flat_map(|list| list.split(',')).map(str::trim).filter(|it| !it.is_empty());
    entries.map(|entry| endpoint(entry).unwrap_or_else(|_| entry.to_owned())).collect()
}

/// Returns the valid addresses of lists, and warns of the others: a client works as long as it has one.
pub fn usable_endpoints(lists: &[String], warn: impl Fn(&str)) -> Result<Vec<String>, String> {
    let (usable, wrong): (Vec<_>, Vec<_>) =
        endpoint_list(lists).iter().map(|entry| endpoint(entry)).partition(Result::is_ok);
    let mut wrong = wrong.into_iter().filter_map(Result::err);
    if usable.is_empty() {
        return Err(wrong.next().unwrap_or_else(|| "the list of addresses is empty".to_owned()));
    }
    wrong.for_each(|why| warn(&format!("skipped an endpoint: {why}")));
    Ok(usable.into_iter().flatten().collect())
}

/// Parses a host name or an IP address, without a port. A name may begin with `*.`.
pub fn host(text: &str) -> Result<String, String> {
    let text = text.trim();
    let ip = text.trim_matches(['[', ']']);
    match (ip.parse::<IpAddr>(), is_name(text.trim_start_matches("*."))) {
        (Ok(_), _) => Ok(ip.to_owned()),
        (Err(_), true) => Ok(text.to_owned()),
        (Err(_), false) => Err(refusal(text, "a host", "one name or IP address, without a port")),
    }
}

fn is_name(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|letter| letter.is_alphanumeric() || "-_.".contains(letter))
}

/// Explains why `text` is not `what`, whose form is `form`.
pub fn refusal(text: &str, what: &str, form: &str) -> String {
    // A URL may have a password.
    let shown = text.rsplit_once('@').map_or(text.to_owned(), |(_, rest)| format!("…@{rest}"));
    let cause = match () {
        () if text.contains("://") => ", but a URL",
        () if text.contains('$') => ", and variables are not expanded",
        () => "",
    };
    format!("`{shown}` is not {what}{cause}; write {form}")
}

/// Parses a number of bytes, such as `4096`, `64KiB` or `2G`. All units are powers of 1024.
pub fn size_bytes(text: &str) -> Result<u64, String> {
    let wrong = || refusal(text, "a size", "a whole number with KiB, MiB, GiB or TiB, such as 512MiB");
    let (number, unit) = number_and_unit(text).ok_or_else(wrong)?;
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "ki" | "kib" => 10,
        "m" | "mi" | "mib" => 20,
        "g" | "gi" | "gib" => 30,
        "t" | "ti" | "tib" => 40,
        "kb" | "mb" | "gb" | "tb" => {
            let prefix = unit[..1].to_ascii_uppercase();
            return Err(format!("{unit} may mean a power of 1000 or of 1024; write {number}{prefix}iB"));
        }
        _ => return Err(wrong()),
    };
    number.checked_mul(1 << shift).ok_or_else(|| format!("`{text}` is too large"))
}

/// Parses a time, such as `500ms` or `5m`. A number alone counts in `default_unit`.
pub fn duration(text: &str, default_unit: Duration) -> Result<Duration, String> {
    let wrong = || refusal(text, "a time", "a whole number with us, ms, s, m, h or d, such as 30s");
    let (number, unit) = number_and_unit(text).ok_or_else(wrong)?;
    let unit = match unit {
        "" => default_unit,
        _ => TIME_UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(wrong)?.1,
    };
    let micros = u128::from(number) * unit.as_micros();
    let seconds = u64::try_from(micros / 1_000_000).map_err(|_| format!("`{text}` is too long"))?;
    let rest = u64::try_from(micros % 1_000_000).expect("less than a million");
    Ok(Duration::from_secs(seconds) + Duration::from_micros(rest))
}

/// Parses a time for a setting that counts in `unit`, and returns that count.
pub fn time_in(text: &str, unit: Duration) -> Result<u64, String> {
    let micros = duration(text, unit)?.as_micros();
    if !micros.is_multiple_of(unit.as_micros()) {
        return Err(format!("`{text}` is not a multiple of {unit:?}, the resolution of this setting"));
    }
    u64::try_from(micros / unit.as_micros()).map_err(|_| format!("`{text}` is too long"))
}

fn number_and_unit(text: &str) -> Option<(u64, &str)> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    Some((number.trim_end().parse().ok()?, unit))
}

/// Returns the name of a variable, if the whole text refers to one: `${NAME}`, `${NAME:-default}`, `$(NAME)`, `{{ name }}`,
/// or `$NAME` in capitals. RingKV expands no variables, so such a value is probably a mistake.
pub fn variable(text: &str) -> Option<&str> {
    let text = text.trim();
    let between = |(open, close): (&str, &str)| text.strip_prefix(open)?.strip_suffix(close);
    let name = match [("${", "}"), ("$(", ")"), ("{{", "}}")].into_iter().find_map(between) {
        Some(inner) => inner.split(':').next()?.trim(),
        None => {
            text.strip_prefix('$').filter(|name| !name.contains(|it: char| it.is_lowercase() || it == '.'))?
        }
    };
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "_.".contains(letter);
    (name.starts_with(|first: char| !first.is_ascii_digit()) && name.chars().all(fits)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_lose_blanks_and_get_the_default_port() {
        let lists = ["a:1, b ,\t[::1],".to_owned(), "[fe80::1%2]:2,::1:3,kv_0.example.\r\n".to_owned()];
        let expected = ["a:1", "b:7051", "[::1]:7051", "[fe80::1%2]:2", "::1:3", "kv_0.example.:7051"];
        assert_eq!(usable_endpoints(&lists, |why| panic!("{why}")).unwrap(), expected);
    }

    #[test]
    fn wrong_endpoints_are_explained() {
        for wrong in ["", ":1", "a:", "a:0", "a:65536", "a:b", "7051", "::1", "a:1 b:2", "a:1/0", "\"a:1\""] {
            assert!(endpoint(wrong).unwrap_err().contains("HOST:PORT"), "{wrong}");
        }
        assert!(endpoint("${KV}:1").unwrap_err().contains("variables are not expanded"));
        let url = endpoint("redis://app:hunter2@a:1").unwrap_err();
        assert!(url.contains("a URL") && !url.contains("hunter2"), "{url}");
    }

    #[test]
    fn a_list_needs_one_valid_endpoint() {
        let warnings = std::cell::Cell::new(0);
        let usable = |list: &str| usable_endpoints(&[list.to_owned()], |_| warnings.set(warnings.get() + 1));
        assert_eq!((usable("http://a:1,b:2").unwrap(), warnings.get()), (vec!["b:2".to_owned()], 1));
        assert!(usable("http://a:1").unwrap_err().contains("a URL"));
        assert!(usable(" , ").unwrap_err().contains("empty"));
    }

    #[test]
    fn hosts_have_no_port() {
        assert_eq!([" a.b", "[::1]", "*.b"].map(|text| host(text).unwrap()), ["a.b", "::1", "*.b"]);
        for wrong in ["", "a:1", "https://a", "a,b", "$HOST"] {
            assert!(host(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_have_binary_units() {
        let sizes = ["7", "7 B", "64k", " 512 MiB ", "1Gi", "2tib"].map(|text| size_bytes(text).unwrap());
        assert_eq!(sizes, [7, 7, 64 << 10, 512 << 20, 1 << 30, 2 << 40]);
        assert!(size_bytes("2gb").unwrap_err().ends_with("write 2GiB"));
        for wrong in ["", "GiB", "-1G", "1.5G", "1,000", "1s", "2é", "99999999999G"] {
            assert!(size_bytes(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn times_count_in_the_unit_of_their_setting() {
        let in_ms = |text| time_in(text, Duration::from_millis(1));
        assert_eq!(
            ["5", "2000us", "3 s", "1min", "1d"].map(|it| in_ms(it).unwrap()),
            [5, 2, 3000, 60_000, 86_400_000]
        );
        assert_eq!(time_in(&u64::MAX.to_string(), Duration::from_secs(1)), Ok(u64::MAX));
        for wrong in ["", "s", "-5", "1.5h", "5w", "1M", "500us", "99999999999999999d"] {
            assert!(in_ms(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_whole_reference_is_a_variable() {
        for text in ["${KV_1}", "${KV_1:-x}", "$(KV_1)", "{{ KV_1 }}", "$KV_1"] {
            assert_eq!(variable(text), Some("KV_1"), "{text}");
        }
        for text in
            ["", "$", "${}", "pa$$word", "$ecret", "$2b$12$X", "$100", "a${B}", "${A}b", "${A}${B}", "${a#!}"]
        {
            assert_eq!(variable(text), None, "{text}");
        }
    }
}
