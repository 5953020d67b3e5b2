//! Numbers as text, as C writes and reads them.

use std::ffi::{CStr, c_char, c_int};
use std::io::Write;

/// Holds any number with up to 17 digits.
pub(crate) type Digits = [u8; 32];

/// Formats a number as `%.{precision}g`, for a precision from 1 to 17.
pub(crate) fn format(number: f64, precision: u8, digits: &mut Digits) -> &[u8] {
    let integer = number as i64;
    // Comparing bits excludes -0.
    let is_integer = (integer as f64).to_bits() == number.to_bits();
    let length = if is_integer && integer.unsigned_abs() < 10u64.pow(precision.into()) {
        let mut rest = &mut digits[..];
        write!(rest, "{integer}").expect("17 digits fit");
        size_of::<Digits>() - rest.len()
    } else {
        let (buffer, precision) = (digits.as_mut_ptr().cast(), c_int::from(precision));
        // SAFETY: the size is that of the buffer, and the arguments match the format.
        unsafe { libc::snprintf(buffer, size_of::<Digits>(), c"%.*g".as_ptr(), precision, number) as usize }
    };
    &digits[..length]
}

/// Formats an argument of a command as Redis does since 7.2: with the fewest digits that give the same number again.
pub(crate) fn format_argument(number: f64, digits: &mut Digits) -> &[u8] {
    if !number.is_finite() {
        return format(number, 17, digits);
    }
    let (integer, mut rest) = (number as i64, &mut digits[..]);
    let written = if integer as f64 == number && integer.unsigned_abs() <= 1 << 62 {
        write!(rest, "{integer}")
    } else {
        let scientific = format!("{number:e}");
        let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
        let exponent: i32 = exponent.parse().expect("an exponent is a number");
        // The power of ten of the last digit.
        let scale = exponent + 1 - mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
        match (-6..8).contains(&scale) || exponent.abs() < 4 {
            true => write!(rest, "{number}"),
            false => write!(rest, "{mantissa}e{exponent:+}"),
        }
    };
    written.expect("17 digits and 7 zeros fit");
    let length = size_of::<Digits>() - rest.len();
    &digits[..length]
}

/// Parses the number at the start of a text as `strtod` does. Returns it with its length, which is 0 on failure.
pub(crate) fn parse(text: &[u8]) -> (f64, usize) {
    let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let word: Vec<u8> = text.iter().take_while(is_part).chain(&[0]).copied().collect();
    let start = CStr::from_bytes_with_nul(&word).expect("only the last byte is 0").as_ptr();
    let mut end = std::ptr::null_mut();
    // SAFETY: the text ends with a zero byte.
    let number = unsafe { libc::strtod(start, &raw mut end) };
    (number, end.addr() - start.addr())
}

/// Converts as C does on x86-64, where every number out of range becomes the smallest integer.
pub(crate) fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

/// Replaces Luau's `luai_num2str`, through which `..`, `tostring` and `table.concat` format numbers.
///
/// Luau writes up to 17 digits and Lua 5.1 writes 14, and scripts build keys and values from this text. The
/// linker leaves out Luau's `lnumprint.o` because both of its functions are defined here. If a new version of Luau
/// adds a third, linking fails with a duplicate symbol.
#[unsafe(export_name = "_Z12luai_num2strPcd")]
unsafe extern "C" fn number_to_text(buffer: *mut c_char, number: f64) -> *mut c_char {
    // SAFETY: Luau passes a buffer of 48 bytes.
    unsafe {
        let mut digits = Digits::default();
        let text = format(number, 14, &mut digits);
        buffer.copy_from_nonoverlapping(text.as_ptr().cast(), text.len());
        buffer.add(text.len())
    }
}

/// Replaces `luai_int2str`, the other function of `lnumprint.o`.
#[unsafe(export_name = "_Z12luai_int2strPcl")]
unsafe extern "C" fn integer_to_text(buffer: *mut c_char, integer: i64) -> *mut c_char {
    let text = integer.to_string();
    // SAFETY: Luau passes a buffer that holds any 64-bit integer.
    unsafe {
        buffer.copy_from_nonoverlapping(text.as_ptr().cast(), text.len());
        buffer.add(text.len())
    }
}
